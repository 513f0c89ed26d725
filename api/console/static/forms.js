// The behaviour of forms that write.
"use strict";
{
  // A browser may keep the page in memory for its Back button, even with Cache-Control: no-store.
  addEventListener("pagehide", () => document.getElementById("secret")?.replaceChildren("The secret was shown once."));
}
