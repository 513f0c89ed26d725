# A script protects a migration from Ctrl-C and from a hangup.
. "$SUPPORT/wrapper.sh"

trap '' INT HUP
artemis lock "$NAME" -- sh -c 'kill -HUP $$; kill -INT $$; echo migrated'

# Result:
# migrated
# [exit 0]
