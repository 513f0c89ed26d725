# A script under a lock stops its helpers with kill 0.
. "$SUPPORT/wrapper.sh"

trap 'echo "the caller got SIGTERM"' TERM
artemis lock "$NAME" -- bash -c 'trap "kill 0" EXIT; sleep 300 & echo $! > helper; sleep 0.1'
echo "exit code $?"
report helper

# Result:
# exit code 143
# helper has ended
# [exit 0]
