// Builds and updates the DOM. Strings always become text nodes, so data from the cluster is never parsed as HTML.

const HANDLERS = ["onclick", "oninput", "onchange", "onkeydown", "onmouseover", "onsubmit"];

/** Create an element from a description such as "div.card.wide", optional attributes and children. */
export function h(description, ...children) {
  const [tag, ...classes] = description.split(".");
  const element = document.createElement(tag);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  if (classes.length) element.className = classes.join(" ");
  for (const [name, value] of Object.entries(attributes)) {
    if (value == null || value === false) continue;
    if (HANDLERS.includes(name)) element[name] = value;
    else if (name === "style") element.style.cssText = value;
    else element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false && child !== ""));
  return element;
}

/** Return the text of an element, with spaces between its parts. */
export const readText = (node) => (node.nodeType === Node.TEXT_NODE ? node.data : [...node.childNodes].map(readText).join(" "));

/** Return a function that gives the focus back to its row of a list, because a patch can fill that row with another job. */
export function rememberFocusedRow(root) {
  const listControls = (row) => [...row.querySelectorAll("a, input")];
  const row = document.activeElement?.closest("tr");
  const key = row?.querySelector("[data-key]")?.dataset.key;
  if (key == null) return () => {};
  const index = listControls(row).indexOf(document.activeElement);
  return () => {
    const moved = root.querySelector(`[data-key="${CSS.escape(key)}"]`)?.closest("tr");
    const controls = moved ? listControls(moved) : [root.querySelector("main")];
    (controls[index] ?? controls.at(-1)).focus({ preventScroll: true });
  };
}

/** Make an element's children equal to those of `wanted`. Reusing nodes preserves focus, selection and scrolling. */
export function patchChildren(element, wanted) {
  const current = [...element.childNodes];
  const children = [...wanted.childNodes];
  children.forEach((child, index) => (current[index] ? patch(current[index], child) : element.append(child)));
  current.slice(children.length).forEach((child) => child.remove());
}

function patch(node, wanted) {
  if (node.nodeName !== wanted.nodeName || node.id !== wanted.id) return node.replaceWith(wanted);
  if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return;
  }
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) === value) continue;
    if (name === "style") node.style.cssText = value;
    else node.setAttribute(name, value);
    if (name === "value") node.value = value; // This happens only for a new value, so polling does not disturb typing.
  }
  if (node.type === "checkbox") node.checked = wanted.checked;
  for (const name of HANDLERS) node[name] = wanted[name];
  if (!wanted.hasAttribute("data-external")) patchChildren(node, wanted);
}
