# Ctrl-C for a script also interrupts the job that it runs in the background under a lock.
. "$SUPPORT/wrapper.sh"

trap : INT
artemis lock "$NAME" -- sh -c 'echo $$ > job; exec sleep 300' &
await 'test -s job && grep -q sleep /proc/$(cat job)/comm'
kill -INT 0
if ignores_sigint job; then kill -USR1 $!; fi
wait $!
echo "ended by SIG$(kill -l $?)"

# Result:
# ended by SIGINT
# [exit 0]
