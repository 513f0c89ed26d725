"""Eureka's REST API: its clients register, renew and find instances here, unchanged."""
