"""Foreign registrations: the fields of Consul, Eureka and Java clients that an ``Instance`` cannot hold."""
