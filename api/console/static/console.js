// Keeps the open page up to date: when the node reports a change, the page fetches itself again.
"use strict";
{
  const page = () => document.getElementById("page");
  // A refresh must not discard what the user is typing or has expanded.
  const busy = () => page().querySelector("details[open], input:focus, button:focus");
  let stream = null;
  let missed = false;

  const refresh = () => {
    missed = Boolean(busy());
    if (missed) return;
    const alike = (address) => [...page().querySelectorAll(`a[href="${CSS.escape(address)}"]`)];
    const link = document.activeElement?.getAttribute("href");
    const place = link ? alike(link).indexOf(document.activeElement) : -1;
    const options = { target: "#page", select: "#page", swap: "outerHTML" };
    htmx.ajax("GET", location.pathname + location.search, options).then(() => {
      if (place >= 0) alike(link).at(place)?.focus();
    });
  };

  const listen = () => {
    if (stream || document.hidden || !page()?.dataset.state) return;
    stream = new EventSource(`live?state=${page().dataset.state}`);
    stream.addEventListener("changed", refresh);
    stream.onopen = () => document.body.classList.remove("lost");
    stream.onerror = () => {
      document.body.classList.add("lost");
      if (stream.readyState === EventSource.CLOSED) {
        stream = null;
        setTimeout(listen, 3000);
      }
    };
  };

  document.addEventListener("visibilitychange", () => {
    if (document.hidden) {
      stream?.close();
      stream = null;
    } else {
      listen();
    }
  });
  // The token has expired: show the login page rather than stale data.
  document.addEventListener("htmx:responseError", (event) => event.detail.xhr.status === 401 && location.reload());
  for (const event of ["focusout", "toggle"]) {
    document.addEventListener(event, () => setTimeout(() => missed && refresh()), true);
  }
  listen();
}
