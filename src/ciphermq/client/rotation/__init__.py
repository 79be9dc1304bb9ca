"""Key rotation: deletes a client's old decryption keys, and its groups', on a schedule."""
