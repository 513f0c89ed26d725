# A job prunes one key with --yes, beside a file of comments.
mkdir files
echo "# Nothing yet." > files/later.yaml
echo "keys: [{key: $NAME/a, value: a}, {key: $NAME/b, value: b}]" > files/keys.yaml
artemis apply -f files --set "$NAME" >&2
echo "keys: [{key: $NAME/a, value: a}]" > files/keys.yaml
artemis apply -f files --set "$NAME" --prune --yes >&2

# Result:
# [exit 0]
# [key NAME/a]
