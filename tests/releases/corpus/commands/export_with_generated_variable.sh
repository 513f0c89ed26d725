# An export is applied with the variable that is generated from the name of its key.
set -e
echo "keys: [{key: exported/version, value: {env: APP_VERSION}}]" > app.yaml
APP_VERSION=1.2 artemis apply -f app.yaml --set "$NAME" >&2
artemis export --keys "exported/version" > export.toml
artemis kv delete "exported/version" >&2
KEY_EXPORTED_VERSION_74DC=1.3 artemis apply -f export.toml --set "$NAME" >&2
artemis kv get "exported/version"

# Result:
# 1.3
# [exit 0]
