"""Key rotation: deletes a client's old decryption keys, and its groups', on a schedule.

`retention.py` decides when a key is deleted. `hard_limit.py` deletes keys without a client.
"""
