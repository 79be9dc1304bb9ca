"""Private keys, behind two interfaces: `Opener` opens session keys, `Signer` signs.

No other package holds a private key. Keys in files are here; `pkcs11` has the keys on tokens.
"""
