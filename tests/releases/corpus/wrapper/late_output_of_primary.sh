# The writer that a primary leaves behind may take longer than the TTL.
. "$SUPPORT/wrapper.sh"

artemis run "$NAME" --instance a "${NO_PORT[@]}" --primary --ttl 5s -- \
    bash -c '. "$SUPPORT/wrapper.sh"; await has_primary; exec > >(sleep 6; cat > output); echo whole'
cat output
remove_instances a

# Result since 0.4.0:
# whole
# [exit 0]
