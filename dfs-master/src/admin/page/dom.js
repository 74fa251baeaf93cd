// Builds and updates elements. Names are untrusted, so all cluster data is inserted as text.

import { printable } from "./format.js";

/** @typedef {Node | string | number | (Node | string | number)[]} Content */

// Characters that stay visible at the end of a shortened name.
const NAME_TAIL = 8;

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Content} content
 */
export function make(tag, content = [], className = "") {
  const element = document.createElement(tag);
  element.append(...[content].flat().map((part) => part instanceof Node ? part : printable(part)));
  if (className) element.className = className;
  return element;
}

/**
 * Sets an element's attributes and returns it.
 * @template {Element} Target
 * @param {Target} element
 * @param {Record<string, string | number>} attributes
 */
export function withAttributes(element, attributes) {
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, String(value));
  return element;
}

/**
 * Makes `parent` hold the equivalent of `children`. Keeps its nodes where possible, so that focus, selections,
 * tooltips and scroll positions survive an update.
 * @param {Node} parent
 * @param {Node[]} children
 */
export function update(parent, children) {
  const olds = [...parent.childNodes];
  children.forEach((child, index) => olds[index] ? patch(olds[index], child) : parent.appendChild(child));
  for (const old of olds.slice(children.length)) old.remove();
}

/**
 * @param {ChildNode} old
 * @param {Node} next
 */
function patch(old, next) {
  if (old.isEqualNode(next)) return;
  if (old instanceof Text && next instanceof Text) {
    old.data = next.data;
  } else if (old instanceof Element && next instanceof Element && old.tagName === next.tagName
    // The content security policy forbids copying a style attribute.
    && !next.hasAttribute("style")) {
    for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    update(old, [...next.childNodes]);
  } else {
    old.replaceWith(next);
  }
}

/**
 * Replaces an element's text if it differs, so that a screen reader announces only changes.
 * @param {Node} element
 * @param {string} text
 */
export const setText = (element, text) => update(element, text ? [new Text(printable(text))] : []);

/** @param {string} text */
export const prose = (text, tone = "") => make("span", text, `prose ${tone}`);

/**
 * Shortens a name in the middle if it does not fit. The tooltip has the full name.
 * @param {string} text
 */
export function shortened(text, tone = "") {
  const chars = [...printable(text)];
  const parts = chars.length > NAME_TAIL + 4 ? [chars.slice(0, -NAME_TAIL), chars.slice(-NAME_TAIL)] : [chars];
  const element = make("span", parts.map((part) => make("span", part.join(""))), `name ${tone}`);
  element.title = chars.join("");
  return element;
}
