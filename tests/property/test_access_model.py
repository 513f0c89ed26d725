"""Applies, edits of the files, prunes and commands in any order: the node accepts exactly the secrets of a model."""

from __future__ import annotations

import json
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.support.applying import Site, write
from tests.support.applying_access import CORP, bearer, jwt
from tests.support.examples import examples

SETS = ("red", "blue")
NAMES = ("a", "b", "c")
PEOPLE = "people"
"""The one token for JWTs. It is defined without a secret, and with the issuer."""
ISSUER = "corp"
JWT = jwt(team="x")


@dataclass
class Token:
    right: str
    services: list[str]
    secret: str | None
    overlap: list[str] = field(default_factory=list)


@dataclass
class Entry:
    """A token in a file. ``services`` is None if the field is left out."""

    right: str
    services: list[str] | None
    variable: str | None


class Model:
    def __init__(self):
        self.tokens: dict[str, Token] = {}
        self.has_issuer = False
        self.owners: dict[str, str] = {}
        self.applied: dict[str, str | None] = {}
        self.ever_valid = set()

    def is_revoked(self, secret):
        return secret in self.ever_valid and all(token.secret != secret for token in self.tokens.values())

    def apply(self, set_name, entries, has_issuer, variables, flags):
        """Make the changes, or return False if the apply must be refused."""
        defined = {*entries, *[ISSUER] * has_issuer}
        pruned = {name for name, owner in self.owners.items() if owner == set_name and "--prune" in flags} - defined
        existing = {*self.tokens, *[ISSUER] * self.has_issuer}
        if "--adopt" not in flags and any(self.owners.get(name) != set_name for name in defined & existing):
            return False
        wanted = {
            name: Token(
                entry.right, [each for each in entry.services or () if each != "*"], variables.get(entry.variable)
            )
            for name, entry in entries.items()
        }
        kept = {name: token for name, token in self.tokens.items() if name not in pruned}
        for name, token in wanted.items():
            if name in kept and kept[name].secret == token.secret:
                token.overlap = kept[name].overlap
        after = kept | wanted
        secrets = [each for token in after.values() for each in (token.secret, *token.overlap) if each]
        if len(secrets) > len(set(secrets)) or not self._allows_issuer(entries, has_issuer, pruned, flags):
            return False
        if not all(self._allows(name, entries[name], token, flags) for name, token in wanted.items()):
            return False
        self.tokens = after
        self.has_issuer = has_issuer or (self.has_issuer and ISSUER not in pruned)
        self.owners = {name: owner for name, owner in self.owners.items() if name not in pruned}
        self.owners |= dict.fromkeys(defined, set_name)
        self.applied |= {name: token.secret for name, token in wanted.items()}
        return True

    def _allows(self, name, entry, token, flags):
        stored = self.tokens.get(name)
        same_clients = [each for each in self.tokens.values() if each is stored or each.secret == (token.secret or "")]
        if entry.services is None and any(each.services for each in same_clients):
            return False
        if "--force" in flags or (stored and stored.secret == token.secret):
            return True
        return not self.is_revoked(token.secret) and (stored is None or stored.secret == self.applied.get(name))

    def _allows_issuer(self, entries, has_issuer, pruned, flags):
        if PEOPLE in entries:
            if self.has_issuer:
                return ISSUER not in pruned
            stored = self.tokens.get(PEOPLE)
            return has_issuer or stored is not None
        inherits = has_issuer and not self.has_issuer and PEOPLE in self.tokens and PEOPLE not in pruned
        return "--force" in flags or not inherits

    def rights_of(self, secret):
        """What ``whoami`` must say. None if the secret is refused."""
        if secret == JWT:
            found = [name for name in self.tokens if name == PEOPLE] if self.has_issuer else None
        else:
            found = [name for name, token in self.tokens.items() if secret in (token.secret, *token.overlap)] or None
        return found and [(name, self.tokens[name].right, self.tokens[name].services) for name in found]


class Run:
    """Takes each step in the model and on a node."""

    def __init__(self, site, monkeypatch, directory, rng):
        self.site, self.monkeypatch, self.directory, self.rng = site, monkeypatch, directory, rng
        self.model = Model()
        self.entries = {name: {} for name in SETS}
        self.issuer_in = dict.fromkeys(SETS, False)
        self.secrets, self.variables = [], {}
        for name in NAMES:
            self.set_variable(name.upper(), self.new_secret())

    def new_secret(self):
        self.secrets.append(f"{len(self.secrets):040}")
        return self.secrets[-1]

    def set_variable(self, name, secret):
        self.variables[name] = secret
        self.monkeypatch.setenv(name, secret)

    def edit_variable(self):
        secret = self.new_secret() if self.rng.random() < 0.5 else self.rng.choice(self.secrets)
        self.set_variable(self.rng.choice(NAMES).upper(), secret)

    def edit_files(self, set_name):
        rng, entries = self.rng, self.entries[set_name]
        name = rng.choice((*NAMES, PEOPLE, ISSUER))
        if name == ISSUER:
            self.issuer_in[set_name] ^= True
        elif name in entries and rng.random() < 0.6:
            entry = entries.pop(name)
            if name != PEOPLE and rng.random() < 0.5:
                entries[rng.choice(NAMES)] = entry
        else:
            services = rng.choice((None, ["*"], ["x-"], ["x-"], ["y-"]))
            entries[name] = Entry(
                rng.choice(("register", "operate")), services, None if name == PEOPLE else name.upper()
            )

    def apply(self):
        rng = self.rng
        set_name = SETS[rng.random() < 0.2]
        for _ in range(rng.randrange(3)):
            self.edit_files(set_name)
        shares = ("--prune", 0.7), ("--adopt", 0.25), ("--force", 0.2)
        if not self.send(set_name, [flag for flag, share in shares if rng.random() < share]) and rng.random() < 0.8:
            self.repair(set_name)
            self.check()
            self.send(set_name, ["--prune", "--adopt"])

    def repair(self, set_name):
        """Do what the refusals advise, or most later applies would be refused for the same cause."""
        for name, entry in self.entries[set_name].items():
            entry.services = entry.services or ["*"]
            if name == PEOPLE:
                self.issuer_in[set_name] = True
            else:
                stored, entry.variable = self.model.tokens.get(name), name.upper()
                self.set_variable(entry.variable, self.new_secret() if stored is None else stored.secret)

    def send(self, set_name, flags):
        entries, has_issuer, tokens = self.entries[set_name], self.issuer_in[set_name], []
        for name, entry in entries.items():
            proof = (
                {"issuer": ISSUER, "claims": {"team": "x"}} if name == PEOPLE else {"secret": {"env": entry.variable}}
            )
            limit = {} if entry.services is None else {"services": entry.services}
            tokens.append({"name": name, "right": entry.right, **proof, **limit})
        write(self.directory / set_name, set=set_name, tokens=tokens, issuers=[CORP] * has_issuer)
        is_accepted = self.model.apply(set_name, entries, has_issuer, self.variables, flags)
        self.site.run(f"apply -f {self.directory / set_name} --yes {' '.join(flags)}", 0 if is_accepted else 2)
        return is_accepted

    def issue(self, name, command):
        self.site.run(f"token {command}")
        self.secrets.append(self.site.stdout.strip())
        if self.rng.random() < 0.6:
            self.set_variable(name.upper(), self.secrets[-1])
        return self.secrets[-1]

    def token_command(self):
        name, tokens = self.rng.choice(NAMES), self.model.tokens
        action = self.rng.choice(("create", "delete", "add", "rotate", "leak")) if name in tokens else "create"
        if action == "create":
            secret = self.issue(name, f"create {name} --right register --service z- --force")
            tokens[name] = Token("register", ["z-"], secret)
        elif action == "delete":
            self.site.run(f"token delete {name}")
            del tokens[name]
        elif action == "add":
            self.site.run(f"token update {name} --right operate --add --service w-")
            token = tokens[name]
            token.right, token.services = "operate", token.services and list(dict.fromkeys([*token.services, "w-"]))
        else:
            token = tokens[name]
            has_overlap = action == "rotate" and len(token.overlap) < 8
            token.overlap = [*token.overlap, token.secret] if has_overlap else []
            token.secret = self.issue(name, f"rotate {name} --overlap {'1h' if has_overlap else 0}")

    def issuer_command(self):
        if self.model.has_issuer:
            self.site.run(f"issuer remove {ISSUER}")
        else:
            jwks = json.loads(CORP["jwks"])
            self.site.post("issuers/add", name=ISSUER, url=CORP["url"], audiences=["artemis"], jwks=jwks, force=True)
        self.model.has_issuer ^= True

    def step(self):
        steps = (self.apply, self.edit_variable, self.token_command, self.issuer_command)
        self.rng.choices(steps, (10, 2, 4, 1))[0]()
        self.check()

    def check(self):
        self.model.ever_valid |= {token.secret for token in self.model.tokens.values() if token.secret}
        for secret in JWT, *self.secrets:
            response = self.site.api.send("GET", "/api/whoami", headers=bearer(secret))
            found = response.json().get("tokens")
            rights = found and [(each["id"], each["right"], each["services"]) for each in found]
            assert rights == self.model.rights_of(secret), secret


@pytest.mark.slow
@settings(max_examples=examples(100), suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(rng=st.randoms(use_true_random=True))
def test_exactly_the_secrets_of_the_model_are_accepted(capsys, rng):
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        run = Run(Site(patch, capsys), patch, Path(directory), rng)
        for _ in range(25):
            run.step()
