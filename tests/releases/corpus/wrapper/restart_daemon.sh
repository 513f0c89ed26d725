# A deploy script starts a daemon under a lock. Like nginx and ssh-agent, it keeps its inherited descriptors.
. "$SUPPORT/wrapper.sh"

timeout 100 artemis lock "$NAME" -- bash -c '
    . "$SUPPORT/wrapper.sh"
    setsid sh -c "echo \$\$ > daemon; exec sleep 300" > /dev/null 2>&1 &
    await "test -s daemon"' 2> errors &
# If the command says that it waits, let its timeout expire now.
await "! is_running $! || grep -q 'is held for' errors"
kill -ALRM $!
wait $!
echo "exit code $?"
report daemon

# Result:
# exit code 0
# daemon runs
# [exit 0]
