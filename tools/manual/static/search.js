// Sphinx titles a result with its page, which is the same for all flags. Their anchors name the command.
Scorer.score = (result) => {
  const [, , anchor, , score] = result;
  const flag = anchor.match(/^#flag-\d+-of-(.+)/);
  if (flag) result[1] = flag[1].replaceAll("-sub-", " ");
  return score;
};
