// Keeps the open page up to date: when the node reports a change, the page fetches itself again.
"use strict";
{
  const page = () => document.getElementById("page");
  // A refresh must not discard what the user is typing, a click in progress, or a filter that is not yet applied.
  const BUSY = "input:focus, select:focus, button:focus, a:active, .filters.unsent, .filters.htmx-request";
  const busy = () => page().querySelector(BUSY);
  const address = () => location.pathname + location.search;
  const linksTo = (href) => [...page().querySelectorAll(`a[href="${CSS.escape(href)}"]`)];
  // After a refresh, wait this many times as long as it took, so that an expensive page cannot occupy the node.
  const PAUSE_FACTOR = 4;
  const PAUSE_MS_MAX = 10000;
  let stream = null;
  let missed = false;
  let refreshing = false;

  const refresh = async () => {
    missed = refreshing || Boolean(busy());
    if (missed) return;
    refreshing = true;
    const started = performance.now();
    const requested = address();
    let focusedHref = null;
    let focusedIndex = -1;
    let opened = [];
    // The user keeps working while the node responds, so what counts is the page just before it is replaced.
    const beforeSwap = (event) => {
      if (event.detail.target !== page()) return;
      if (busy() || address() !== requested) {
        event.detail.shouldSwap = false;
        missed = true;
        return;
      }
      opened = [...page().querySelectorAll("details[id][open]")].map((each) => each.id);
      focusedHref = document.activeElement?.getAttribute("href");
      if (focusedHref) focusedIndex = linksTo(focusedHref).indexOf(document.activeElement);
    };
    document.addEventListener("htmx:beforeSwap", beforeSwap);
    try {
      await htmx.ajax("GET", requested, { target: "#page", select: "#page", swap: "outerHTML" });
      for (const id of opened) document.getElementById(id)?.setAttribute("open", "");
      if (focusedIndex >= 0) linksTo(focusedHref).at(focusedIndex)?.focus();
    } finally {
      document.removeEventListener("htmx:beforeSwap", beforeSwap);
      const resume = () => {
        refreshing = false;
        if (missed) refresh();
      };
      setTimeout(resume, Math.min(PAUSE_FACTOR * (performance.now() - started), PAUSE_MS_MAX));
    }
  };

  const listen = () => {
    if (stream || document.hidden || !page()?.dataset.state) return;
    stream = new EventSource(`live?state=${page().dataset.state}`);
    stream.addEventListener("changed", refresh);
    stream.addEventListener("denied", () => location.reload());
    stream.onopen = () => document.body.classList.remove("lost");
    stream.onerror = () => {
      document.body.classList.add("lost");
      if (stream.readyState === EventSource.CLOSED) {
        stream = null;
        setTimeout(reconnect, 3000);
      }
    };
  };

  // A token that expires while no stream is open, as in a hidden tab, causes no "denied" event. The node then refuses
  // the next stream, and EventSource does not reveal the status.
  const reconnect = async () => {
    const response = await fetch("live").catch(() => null);
    response?.body?.cancel();
    if (response?.status === 401) location.reload();
    else listen();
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
  document.addEventListener("input", (event) => event.target.closest(".filters[hx-get]")?.classList.add("unsent"));
  document.addEventListener("htmx:beforeRequest", (event) => event.target.classList.remove("unsent"));
  for (const type of ["focusout", "pointerup", "dragend", "htmx:afterRequest"]) {
    document.addEventListener(type, () => setTimeout(() => missed && refresh()));
  }
  // The ages and errors of links change without an event.
  setInterval(() => page()?.dataset.poll && !document.hidden && stream?.readyState === EventSource.OPEN && refresh(), 5000);
  listen();
}
