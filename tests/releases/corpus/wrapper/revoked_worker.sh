# A worker that has left the process group ends when the lock is revoked.
. "$SUPPORT/wrapper.sh"

artemis lock "$NAME" -- sh -c 'timeout 300 sh -c "echo \$\$ > worker; exec sleep 300"; echo finished' &
await 'test -s worker'
artemis locks "$NAME" --revoke > /dev/null
wait $!
echo "exit code $?"
report worker

# Result:
# exit code 75
# worker has ended
# [exit 0]
