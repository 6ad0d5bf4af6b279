// Shows what stands in backticks as code, in every text of a page, and keeps commands from breaking
// inside a word. It watches the document, so panels, dialogs and errors need not ask for it.

// Programs' output and users' values stay as they are.
const VERBATIM = ".text, .verbatim, .word, .tick, del, ins, option, textarea, svg, #terminal";
const COMMANDS = "code, td.fix";

function create(tag, className, ...children) {
  const element = Object.assign(document.createElement(tag), { className });
  element.append(...children);
  return element;
}

// The backticks stay in `textContent`, which tells whether a message has changed.
function createCode(text) {
  const tick = () => Object.assign(create("span", "tick", "`"), { hidden: true });
  return create("code", "quoted", tick(), text, tick());
}

function splitText(node, pattern, wrap) {
  const pieces = node.data.split(pattern);
  if (pieces.length > 1) node.replaceWith(...pieces.map((piece, index) => (index % 2 ? wrap(piece) : piece)));
}

function listTexts(root) {
  if (root.nodeType === Node.TEXT_NODE) return [root];
  const [walker, nodes] = [document.createTreeWalker(root, NodeFilter.SHOW_TEXT), []];
  while (walker.nextNode()) nodes.push(walker.currentNode);
  return nodes;
}

// New elements are reported again, so the words of new code get their turn.
function format(root) {
  for (const node of listTexts(root)) {
    const parent = node.parentElement;
    if (!/[`-]/.test(node.data) || !parent || parent.closest(VERBATIM)) continue;
    if (!parent.closest("code") && /`[^`\n]+`/.test(node.data)) splitText(node, /`([^`\n]+)`/, createCode);
    else if (parent.closest(COMMANDS)) splitText(node, /(?<!\S)([^\s-]*-\S*)/, (word) => create("span", "word", word));
  }
}

new MutationObserver((changes) => changes.forEach((change) => change.addedNodes.forEach(format)))
  .observe(document.body, { childList: true, subtree: true });
format(document.body);
