# A script stops a command in the background with SIGINT.
. "$SUPPORT/wrapper.sh"

artemis run "$NAME" "${NO_PORT[@]}" -- sleep 300 &
await 'api_shows "instances?service=$NAME" instance_id'
kill -INT $!
kill -USR1 $!  # ends a program that has ignored SIGINT
wait $!

# Result since 0.2.0:
# [exit 130]
