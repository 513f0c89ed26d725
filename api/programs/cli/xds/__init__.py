"""``artemis xds-bootstrap``: the file that tells gRPC applications where the xDS servers are."""
