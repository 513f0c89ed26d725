"""The Starlette application: route types, middleware, the dispatcher, the fast path and the response cache."""
