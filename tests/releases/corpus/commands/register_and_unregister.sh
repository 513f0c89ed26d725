# A script registers two permanent instances, and removes one.
set -e
artemis register "$NAME" a --url http://a.test/ --permanent >&2
artemis register "$NAME" b --url http://b.test/ --permanent >&2
artemis unregister "$NAME" a >&2

# Result:
# [exit 0]
# [instance of NAME: up]
