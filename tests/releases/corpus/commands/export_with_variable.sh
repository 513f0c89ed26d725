# An export is applied where its key is missing, with the variable that the key came from.
set -e
echo "keys: [{key: $NAME, value: {env: APP_VERSION}}]" > app.yaml
APP_VERSION=1.2 artemis apply -f app.yaml --set "$NAME" >&2
artemis export --keys "$NAME" > export.toml
artemis kv delete "$NAME" >&2
APP_VERSION=1.2 artemis apply -f export.toml --set "$NAME" >&2
artemis kv get "$NAME"

# Result:
# 1.2
# [exit 0]
# [key NAME]
