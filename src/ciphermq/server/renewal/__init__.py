"""The broker's part in self-renewal: it carries requests to the CA, and certificates back.

The CA's CRL switches self-renewal on. The broker need not be trusted for it: the CA verifies each
request, and each holder verifies its new certificate.
"""
