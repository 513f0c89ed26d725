// An OpenID provider on loopback: node provider.js ISSUER_URL REDIRECT_URL CLIENT_SECRET [ID_TOKEN_SECONDS]
// Anyone may log in. The user "ann@shop.example" is in the group "shop", and "many@shop.example" in 200 more.
// Like some real providers, it refuses scopes that it lacks, such as "groups", and sends no ID token with a refresh.
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { createServer } from "node:http";
import Provider from "oidc-provider";

const [issuer, redirect, secret, seconds = 3600] = process.argv.slice(2);
const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });

const GRANTS = ["authorization_code", "refresh_token"];
const SCOPES = ["openid", "email", "profile"];
const MANY_GROUPS = Array.from({ length: 200 }, () => randomUUID());

function groupsOf(email) {
  return ["staff", email.split(/[@.]/)[1], ...(email.startsWith("many@") ? MANY_GROUPS : [])];
}

const provider = new Provider(issuer, {
  clients: [{ client_id: "artemis", client_secret: secret, redirect_uris: [redirect], grant_types: GRANTS }],
  jwks: { keys: [key] },
  cookies: { keys: [randomUUID()] },
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  issueRefreshToken: () => true,
  ttl: { IdToken: Number(seconds) },
  conformIdTokenClaims: false,
  // The built-in pages load a font from the internet.
  features: { devInteractions: { enabled: false } },
  renderError: (context, error) => {
    context.body = error;
  },
  findAccount: (_, email) => ({
    accountId: email,
    claims: () => ({ sub: email, email, email_verified: true, groups: groupsOf(email) }),
  }),
});

provider.use(async (context, next) => {
  if (context.path === "/auth" && !context.query.scope.split(" ").every((scope) => SCOPES.includes(scope))) {
    context.throw(400, "invalid_scope");
  }
  await next();
  if (context.oidc?.params?.grant_type === "refresh_token") {
    console.log("refreshed without an ID token");
    delete context.body.id_token;
  }
});

async function logIn(request, response) {
  const accountId = new URL(request.url, issuer).searchParams.get("email");
  if (!accountId) {
    response.setHeader("content-type", "text/html");
    response.end('<!doctype html><form><label>Email <input name="email"></label><button>Sign in</button></form>');
    return;
  }
  const { params } = await provider.interactionDetails(request, response);
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  await provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}

const serve = provider.callback();
const { port, hostname } = new URL(issuer);
createServer((request, response) => (request.url.startsWith("/interaction/") ? logIn : serve)(request, response))
  .listen(port, hostname);
