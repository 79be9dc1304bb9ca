"""Private keys, behind two interfaces: `Opener` opens session keys, `Signer` signs.

No other package holds a private key. This package handles keys in files; `pkcs11` handles keys on
tokens.
"""
