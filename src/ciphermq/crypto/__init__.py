"""Keys, certificates and sealing: the code on which the end-to-end guarantees depend.

`sealing/` seals and opens batches, `pki/` has certificates and CRLs, and `keystore/` has private
keys in files or on tokens. `current_key.py` decides which of an identity's certificate keys is
current.
"""
