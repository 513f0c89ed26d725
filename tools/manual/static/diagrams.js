// Draws the ```mermaid blocks of a page. Without JavaScript, their text remains.
for (const block of document.querySelectorAll(".highlight-mermaid")) {
  block.textContent = block.querySelector("pre").textContent;
  block.className = "mermaid";
}
mermaid.initialize({ startOnLoad: false, theme: "neutral" });
mermaid.run().then(() => {
  // On a narrow screen, a diagram scrolls before its text becomes too small to read.
  for (const svg of document.querySelectorAll(".mermaid svg")) {
    svg.style.minWidth = `${0.7 * svg.viewBox.baseVal.width}px`;
  }
});
