// Keys as byte strings, which have one character per byte. Keys need not be UTF-8, so URLSearchParams would corrupt them.

const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

const encodeText = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

/** The bytes that the API sends as `name` or `name_base64`. */
export const bytesOf = (item, name) => (name in item ? encodeText(item[name]) : atob(item[`${name}_base64`]));

/** Returns `bytes` as the API would send them: as `key` if they are UTF-8, and otherwise as `key_base64`. */
export function keyItem(bytes) {
  try {
    return { key: UTF8.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0))) };
  } catch {
    return { key_base64: btoa(bytes) };
  }
}

export const percentEncode = (bytes) =>
  bytes.replace(/[^\w./~-]/g, (byte) => `%${byte.charCodeAt(0).toString(16).toUpperCase().padStart(2, "0")}`);

/** The bytes of the parameter `name` in `query`, or undefined if it is absent. */
export const queryParameter = (query, name) =>
  query.match(`[?&]${name}=([^&]*)`)?.[1].replaceAll("+", " ")
    .replace(/%([\da-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));
