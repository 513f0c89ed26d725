# A script stops a command in the background with SIGINT.
. "$SUPPORT/wrapper.sh"

artemis run "$NAME" "${NO_PORT[@]}" -- sh -c 'echo $$ > job; exec sleep 300' &
await 'test -s job && grep -q sleep /proc/$(cat job)/comm && api_shows "instances?service=$NAME" instance_id'
kill -INT $!
if ignores_sigint job; then kill -USR1 $!; fi
wait $!

# Result:
# [exit 130]
