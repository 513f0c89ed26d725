# Functions for the programs in ../wrapper.

# Repeat a shell command until it succeeds. Give up after a minute.
await() {
    local give_up=$((SECONDS + 60))
    until eval "$1"; do
        ((SECONDS < give_up)) || { echo "never happened: $1"; exit 1; }
        sleep 0.05
    done
}

is_running() {
    grep -qs '^State:.[^Z]' "/proc/$1/status"
}

# Whether the process whose pid is in the file $1 ignores SIGINT. Signals that follow each other closely may arrive in
# either order, so a script must not send a second one to find that out.
ignores_sigint() {
    grep -qs '^SigIgn:.*[2367abef]$' "/proc/$(cat "$1")/status"
}

# Print whether the process whose pid is in the file $1 runs.
report() {
    if is_running "$(cat "$1")"; then echo "$1 runs"; else echo "$1 has ended"; fi
}

# Whether a response of the API has this pattern. It takes far less CPU than a command would in a loop.
api_shows() {
    curl --silent --noproxy '*' --header "Authorization: Bearer $ARTEMIS_TOKEN" "$ARTEMIS_SERVERS/api/$1" | grep -q "$2"
}

has_primary() {
    api_shows "primaries?service_id=$NAME" '"instance_id":"'
}

# Options for an instance that is listed without waiting for a port.
NO_PORT=(--url http://127.0.0.1/)
