"""The certificate authority (CA), the certificates and CRLs that it issues, and their checks."""
