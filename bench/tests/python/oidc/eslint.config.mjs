import js from "@eslint/js";

const node = ["AbortController", "AbortSignal", "console", "fetch", "process", "Response", "TransformStream"];

export default [
  js.configs.recommended,
  // tsc checks the console's and the client's names against the browser's types.
  { files: ["**/console/*.js", "**/felix.js"], rules: { "no-undef": "off" } },
  { files: ["**/examples/*.mjs", "**/js/*.mjs"], languageOptions: { globals: Object.fromEntries(node.map((name) => [name, "readonly"])) } },
];
