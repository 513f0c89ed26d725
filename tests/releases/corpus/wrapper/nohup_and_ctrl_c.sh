# A script starts a service under nohup, and follows its log until Ctrl-C.
. "$SUPPORT/wrapper.sh"

trap : INT
nohup artemis lock "$NAME" -- sh -c 'echo $$ > job; exec sleep 300' &
await 'test -s job && grep -q sleep /proc/$(cat job)/comm'
kill -INT 0
if ignores_sigint job; then kill -USR1 $!; fi
wait $!
echo "ended by SIG$(kill -l $?)"

# Result:
# ended by SIGUSR1
# [exit 0]
