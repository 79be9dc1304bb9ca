"""Private keys, behind two interfaces: an `Opener` decrypts session keys, and a `Signer` signs.

No other package holds a private key. This package handles keys in files; its subpackage `pkcs11`
handles keys on hardware tokens.
"""
