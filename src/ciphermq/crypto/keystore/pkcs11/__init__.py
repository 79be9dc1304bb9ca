"""Private keys on a hardware token, reached through its PKCS#11 module.

    library     loads a module through python-pkcs11, and translates its errors
    session     the one thread that calls a module, and its sessions on tokens
    objects     keys and certificates on a token: attributes and public halves
    private_key signs, decrypts and derives with a private key
    oaep        removes the OAEP padding for tokens that can't
    token       a token for the rest of the program: callable from any thread, blocking
    address     which token is meant
    lookup      finds that token, and identifies it by its public keys before any login
    pin         where the PIN comes from
    opener      a receiver's P-256 key: one ECDH a batch on the token
    signer      a certificate's key: signs batches, key records and certificate requests
    key_file    the file that refers to a receiver's key on a token
    discovery   lists modules, tokens and keys; tests a key with a round trip
    wrapping    encrypts a secret with a key-encryption key on the token

A token is slow, so a message's path may call it at most once a batch. A token may be unplugged and
come back, so callers wait (`TokenAway`) and go on. A token locks itself after a few wrong PINs, so
a refused PIN is not tried again.
"""
