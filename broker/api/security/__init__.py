"""Handlers of the SASL, credential, ACL and quota APIs."""
