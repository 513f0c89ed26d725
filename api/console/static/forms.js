// The behaviour of forms that write.
"use strict";
{
  // A browser may keep the page in memory for its Back button, even with Cache-Control: no-store.
  addEventListener("pagehide", () => document.getElementById("secret")?.replaceChildren("The secret was shown once."));

  // If a form has come back with an error, the focus of one of its fields would scroll that out of sight.
  const error = document.querySelector("main:has(form[method=post]) [role=alert]");
  if (error) requestAnimationFrame(() => Object.assign(error, { tabIndex: -1 }).focus());

  // Shows `text` after `element` in place of the former message, or removes that.
  const complain = (element, text) => {
    document.getElementById("complaint")?.remove();
    if (!text) return;
    const attributes = { id: "complaint", className: "warning urgent", role: "alert", textContent: text };
    element.after(Object.assign(document.createElement("p"), attributes));
  };

  // A page submits once. Otherwise the browser would drop the first response, and show that nothing was changed.
  let isSubmitting = false;
  document.addEventListener("submit", (event) => {
    const form = event.target;
    if (form.method !== "post") return;
    if (isSubmitting) {
      event.preventDefault();
    } else if (form.dataset.bytesMax && bytesOf(form) > Number(form.dataset.bytesMax)) {
      // The node does not read such a form, so it could not show it again.
      event.preventDefault();
      complain(form, `Nothing was changed: a form may have at most ${form.dataset.bytesMax} bytes.`);
    } else {
      isSubmitting = true;
    }
  });
  // The page is in use again after Back, and after the user has stopped the request.
  addEventListener("pageshow", (event) => event.persisted && (isSubmitting = false));
  window.navigation?.addEventListener("navigateerror", () => (isSubmitting = false));
  // The editor's text is stored nowhere, so leaving would lose it.
  addEventListener("beforeunload", (event) => {
    const area = document.querySelector(".editor textarea");
    if (area && !isSubmitting && (error || area.value !== area.defaultValue)) event.preventDefault();
  });
  // After a quick response, the second click of a double click hits the next page, and must not confirm that unseen.
  document.addEventListener("click", (event) => {
    if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
  });

  const bytesOf = (form) => {
    const fields = [...new FormData(form)].map(([name, text]) => [name, text.replace(/\r?\n/g, "\r\n")]);
    if (form.enctype !== "text/plain") return new URLSearchParams(fields).toString().length;
    return new Blob(fields.map(([name, text]) => `${name}=${text}\r\n`)).size;
  };

  // Switching the editor to or from Base64 keeps the bytes of the value. The rules are those of values.py.
  const toBase64 = (text, encoding) => {
    const bytes = new TextEncoder().encode(encoding === "crlf" ? text.replaceAll("\n", "\r\n") : text);
    return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join("")).replace(/.{76}/g, "$&\n");
  };

  // Returns the text and its encoding, which is `wanted` only if the value has no line break that says otherwise.
  const fromBase64 = (base64, wanted) => {
    let bytes, text;
    try {
      bytes = Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
    } catch {
      throw new Error("it is not valid base64");
    }
    try {
      text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    } catch {
      throw new Error("it is not UTF-8");
    }
    let encoding = wanted;
    if (text.includes("\n")) encoding = /(?<!\r)\n/.test(text) ? "lf" : "crlf";
    if (encoding === "crlf") text = text.replaceAll("\r\n", "\n");
    if (/[\x00-\x08\x0b-\x1f\x7f-\x9f]/.test(text)) throw new Error("it has control characters or mixed line endings");
    return [text, encoding];
  };

  document.addEventListener("change", ({ target: format }) => {
    if (!format.matches(".editor [name=encoding]")) return;
    const area = format.form.elements.value;
    const former = format.dataset.current;
    let problem = "";
    if (format.value === "base64" && former !== "base64") {
      area.value = toBase64(area.value, former);
    } else if (format.value !== "base64" && former === "base64") {
      try {
        [area.value, format.value] = fromBase64(area.value, format.value);
      } catch (error) {
        format.value = former;
        problem = `This value cannot be edited as text: ${error.message}.`;
      }
    }
    format.dataset.current = format.value;
    complain(format.parentElement, problem);
  });
}
