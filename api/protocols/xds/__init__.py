"""The routing table over xDS, from which gRPC applications and Envoy learn their endpoints.

A child process (``server``) holds the streams, so that none of them can stall the node. It tells the node which names
they subscribe to, and the node (``process``) sends each change once, however many streams there are. The node also
authorizes each stream. Only the child imports the packages of the extra ``xds``.
"""
