// Keeps the open page up to date: when the node reports a change, the page fetches itself again.
// While that does not work, the page says that it is out of date.
"use strict";
{
  const TYPING_MS = 200;
  // After an update, wait this many times as long as it took, so that an expensive page cannot occupy the node.
  const PAUSE_FACTOR = 4;
  const PAUSE_MS_MAX = 10000;
  // The node sends an event at least every 4 s (live.py). A frozen node keeps the connection open, but sends nothing.
  const SILENCE_MS = 10000;
  const UPDATE_TIMEOUT_MS = 30000;
  // Charts, ages and renewals change without an event. So do the health problems on pages with data-poll.
  const AGE_MS_MAX = 30000;
  const POLL_MS = 5000;
  const RESULT_MS_MIN = 5000;

  const page = () => document.getElementById("page");
  const firstState = page().dataset.state;
  const openedAt = Date.now();
  let latestState = firstState;
  let stream = null;
  let heardAt = openedAt;
  let updatedAt = openedAt;
  let running = null; // the AbortController of the update that is under way, or of the pause after it
  let isDue = false;
  let typing = null;

  // The reason is "silent", "failed", "hidden", or "" while the page is current. The style sheet shows it.
  const setStale = (reason) => (document.body.dataset.stale = reason);

  const show = (fresh) => {
    // Only the first response has the result of an action. It stays until `tick` removes it.
    const result = document.getElementById("result");
    if (result) fresh.getElementById("main").prepend(result.cloneNode(true));
    for (const id of ["page", "other-members"]) patch(document.getElementById(id), fresh.getElementById(id));
  };

  // The links to other members follow at once, because they are needed when this node no longer responds.
  const setQuery = (query) => {
    const address = new URL(location.href);
    address.search = query;
    history.replaceState(null, "", address);
    for (const link of document.querySelectorAll("#other-members a")) link.search = query;
  };

  // Fetch the page at once. An earlier update is dropped, because it may be for another filter.
  const update = async () => {
    running?.abort();
    const own = (running = new AbortController());
    const started = Date.now();
    isDue = false;
    try {
      const signal = AbortSignal.any([own.signal, AbortSignal.timeout(UPDATE_TIMEOUT_MS)]);
      const response = await fetch(location.href, { signal, headers: { "X-Requested-With": "fetch" } });
      // The token has expired: show the login page rather than stale data.
      if (response.status === 401) return location.reload();
      const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
      const explainsFilter = fresh.querySelector("#failure.filter");
      if (!fresh.querySelector("#page[data-state]") || !(response.ok || explainsFilter)) {
        setStale("failed");
      } else if (page().querySelector("a:active, button:active, summary:active")) {
        isDue = true; // the element might move away from the pointer, which would swallow the click
      } else {
        show(fresh);
        // Without the stream, the page would miss the next change.
        if (stream?.readyState === EventSource.OPEN) setStale("");
      }
    } catch {
      if (!own.signal.aborted) setStale("silent");
    }
    updatedAt = Date.now();
    const pause = Math.min(PAUSE_FACTOR * (updatedAt - started), PAUSE_MS_MAX);
    setTimeout(() => {
      if (running !== own) return;
      running = null;
      if (isDue) update();
    }, pause);
  };

  const refresh = () => (running ? (isDue = true) : update());

  const hear = (event) => {
    heardAt = Date.now();
    if (event.type === "changed") latestState = event.data;
    if (event.type === "changed" || document.body.dataset.stale) refresh();
  };

  const listen = () => {
    stream?.close();
    stream = null;
    if (document.hidden) return;
    heardAt = Date.now();
    stream = new EventSource(`live?state=${page().dataset.state}`);
    for (const type of ["open", "alive", "changed"]) stream.addEventListener(type, hear);
    stream.addEventListener("denied", () => location.reload());
    stream.onerror = (event) => {
      setStale("silent");
      // The node has refused the stream, perhaps because the token expired while the tab was hidden. EventSource does
      // not reveal the status, but an update does.
      if (event.target.readyState === EventSource.CLOSED) refresh();
    };
  };

  const tick = () => {
    if (document.hidden) return;
    const now = Date.now();
    if (now - heardAt > SILENCE_MS) {
      setStale("silent");
      listen(); // the connection may be dead, even if the node is not
    } else if (!running && now - updatedAt > (page().hasAttribute("data-poll") ? POLL_MS : AGE_MS_MAX)) {
      if (stream?.readyState === EventSource.OPEN) update();
    }
    // Any later change may have undone the result of an action. On a busy cluster, leave time to read it.
    if (latestState !== firstState && now - openedAt > RESULT_MS_MIN) document.getElementById("result")?.remove();
  };

  const applyFilter = (form) => {
    const fields = [...new FormData(form)].filter(([, value]) => value);
    setQuery(new URLSearchParams(fields));
    update();
  };

  // A reload, a bookmark or a shared link must not repeat the result of an action.
  const query = new URLSearchParams(location.search);
  if (query.has("done")) {
    query.delete("done");
    setQuery(query);
  }

  if (firstState) {
    document.addEventListener("input", (event) => {
      const form = event.target.closest("form[data-instant]");
      if (!form) return;
      clearTimeout(typing);
      typing = setTimeout(applyFilter, TYPING_MS, form);
    });
    // Browsers allow few connections to one host, so a hidden tab has no stream.
    document.addEventListener("visibilitychange", () => {
      if (!document.body.dataset.stale) setStale("hidden");
      listen();
    });
    setInterval(tick, 1000);
    if (document.hidden) setStale("hidden");
    listen();
  }
}
