"""A fleet of applications, each with its own connections, one lease and five watches, on Artemis and on etcd."""
