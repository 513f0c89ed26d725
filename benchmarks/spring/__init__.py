"""Simulated Spring Cloud applications, which use a registry as Consul or as Eureka."""
