"""The broker's part in self-renewal: it carries requests to the CA, and certificates back.

It is switched on by the CA's CRL. Nothing that it does is trusted: the CA verifies each request,
and each holder its certificate.
"""
