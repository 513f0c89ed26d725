// Makes a part of the page equal to a newer version of it, and changes only what differs. A node that stays is never
// moved, so the browser keeps what belongs to it: focus, selection, scroll positions, and the anchor of the viewport.
//
// A template gives each item of a list a `data-key`. Without one, an item could be rewritten into its neighbour.
"use strict";

const patch = (() => {
  const FILTER = "main > form:not([method=post])";
  // Nodes without an identity may be paired even if they share no word, but any better pair takes precedence.
  const SCORE_MIN = 0.01;
  // If rows have changed their order, some have to be replaced. The one in use outweighs all others.
  const SCORE_IN_USE = 10000;

  let used = []; // the nodes with the focus and with the ends of the selection

  const isText = (node) => node?.nodeType === Node.TEXT_NODE;
  const isBlank = (node) => isText(node) && !node.data.trim();

  // A link is identified by its target, so that the focus never passes to another action. A link whose target moves,
  // such as that to the next page, needs a key. A table cell is identified by its heading.
  const identityOf = (node) => {
    if (isText(node)) return null;
    return node.dataset.key ?? node.dataset.label ?? node.getAttribute("href") ?? node.getAttribute("id");
  };

  const describeChildren = (parent) =>
    [...parent.childNodes]
      .filter((node) => !isBlank(node))
      .map((node) => ({
        node,
        name: node.nodeName,
        identity: identityOf(node),
        words: new Set(node.textContent.trim().split(/\s+/)),
        isInUse: used.some((each) => node.contains(each)),
      }));

  // How much is gained by keeping `old` as `fresh`. 0 if they are different things.
  const scoreOf = (old, fresh) => {
    if (old.name !== fresh.name || old.identity !== fresh.identity) return 0;
    let shared = 0;
    for (const word of old.words) if (fresh.words.has(word)) shared++;
    const similarity = shared / Math.max(old.words.size, fresh.words.size);
    if (!old.identity) return SCORE_MIN + similarity;
    return (old.isInUse ? SCORE_IN_USE : 1) + similarity;
  };

  // Returns a map from children of `fresh` to the children of `old` that stay: the common subsequence with the highest
  // score. The time is quadratic in the number of children, and no page lists more than 1,000 rows.
  const pairChildren = (old, fresh) => {
    const olds = describeChildren(old);
    const freshes = describeChildren(fresh);
    // best[i][j] is the highest score for the children from olds[i] and freshes[j] on.
    const best = Array.from({ length: olds.length + 1 }, () => new Float64Array(freshes.length + 1));
    for (let i = olds.length - 1; i >= 0; i--) {
      for (let j = freshes.length - 1; j >= 0; j--) {
        best[i][j] = Math.max(best[i + 1][j], best[i][j + 1], best[i + 1][j + 1] + scoreOf(olds[i], freshes[j]));
      }
    }
    const pairs = new Map();
    for (let i = 0, j = 0; i < olds.length && j < freshes.length; ) {
      if (best[i][j] === best[i + 1][j]) i++;
      else if (best[i][j] === best[i][j + 1]) j++;
      else pairs.set(freshes[j++].node, olds[i++].node);
    }
    return pairs;
  };

  const patchChildren = (old, fresh) => {
    const pairs = pairChildren(old, fresh);
    const paired = new Set(pairs.values());
    for (const child of [...old.childNodes]) if (!paired.has(child) && !isBlank(child)) child.remove();
    // Only paired nodes and white space are left, in the right order.
    let next = old.firstChild;
    const removeUpTo = (end) => {
      while (next !== end) {
        const blank = next;
        next = blank.nextSibling;
        blank.remove();
      }
    };
    for (const child of [...fresh.childNodes]) {
      if (pairs.has(child)) removeUpTo(pairs.get(child));
      if (pairs.has(child) || (isBlank(child) && isBlank(next))) {
        patchNode(next, child);
        next = next.nextSibling;
      } else {
        old.insertBefore(child, next);
      }
    }
    removeUpTo(null);
  };

  // Replaces only the part between the common beginning and the common end, so that a selection in those stays.
  const patchText = (old, text) => {
    const former = old.data;
    const common = Math.min(former.length, text.length);
    let start = 0;
    while (start < common && former[start] === text[start]) start++;
    let end = 0;
    while (end < common - start && former.at(-1 - end) === text.at(-1 - end)) end++;
    old.replaceData(start, former.length - start - end, text.slice(start, text.length - end));
  };

  const patchAttributes = (old, fresh) => {
    for (const name of old.getAttributeNames()) {
      if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name); // the user opens <details>
    }
    for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  };

  const patchNode = (old, fresh) => {
    if (old.isEqualNode(fresh)) return;
    if (isText(old)) {
      patchText(old, fresh.data);
    } else if (!old.matches(FILTER)) {
      // The filter belongs to the user: the new version lacks what was typed meanwhile, and fields that were emptied.
      patchAttributes(old, fresh);
      patchChildren(old, fresh);
    }
  };

  return (old, fresh) => {
    // Read once, because reading the selection makes the browser lay out the page.
    const { anchorNode, focusNode, isCollapsed } = getSelection();
    used = isCollapsed ? [document.activeElement] : [document.activeElement, anchorNode, focusNode];
    patchNode(old, fresh);
  };
})();
