"""Teams: the owners of service ids and keys, and their shares of the quotas."""
