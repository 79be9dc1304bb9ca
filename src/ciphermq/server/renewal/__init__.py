"""The broker's part in self-renewal: it carries requests to the CA, and certificates back.

With self-renewal, clients and servers ask for their next certificates themselves. The CA switches
it on through its CRL. The broker need not be trusted for it: the CA verifies each request, and each
holder verifies its new certificate.
"""
