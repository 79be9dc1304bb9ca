"""The certificate authority, the certificates and CRLs that it issues, and their checks."""
