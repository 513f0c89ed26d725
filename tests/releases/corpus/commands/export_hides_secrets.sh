# An export does not contain a value that came from a variable.
set -e
echo "keys: [{key: $NAME, value: {env: PASSWORD}}]" > app.yaml
PASSWORD=s3cret artemis apply -f app.yaml --set "$NAME" >&2
artemis export --keys "$NAME" > export.toml
grep -o s3cret export.toml || echo hidden

# Result:
# hidden
# [exit 0]
# [key NAME]
