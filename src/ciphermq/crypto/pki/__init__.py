"""The certificate authority (CA), the certificates and CRLs that it issues, and their checks.

`renewing.py` has the CA's decision on a renewal. `crl_merge.py` decides which of two CRLs applies.
"""
