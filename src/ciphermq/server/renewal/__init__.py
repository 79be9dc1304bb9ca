"""The broker's part in self-renewal: it carries requests to the CA, and certificates back.

With self-renewal, clients and servers ask for their next certificates themselves. The CA switches
self-renewal on by a setting in its CRL. Nobody has to trust the broker in this: the CA verifies
each request, and each holder verifies its new certificate.
"""
