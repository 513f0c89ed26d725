# The writer that a primary leaves behind may take longer than the TTL.
. "$SUPPORT/wrapper.sh"

artemis run "$NAME" --instance a "${NO_PORT[@]}" --primary --ttl 5s -- \
    bash -c '. "$SUPPORT/wrapper.sh"; await has_primary; exec > >(sleep 6; cat > output); echo whole'
cat output

# Result:
# whole
# [exit 0]
