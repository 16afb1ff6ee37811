import js from "@eslint/js";

const node = ["AbortController", "AbortSignal", "clearTimeout", "console", "fetch", "process", "setTimeout", "TextDecoderStream"];

export default [
  js.configs.recommended,
  // tsc checks the console's names against the browser's types.
  { files: ["**/console/*.js"], rules: { "no-undef": "off" } },
  { files: ["**/examples/*.mjs"], languageOptions: { globals: Object.fromEntries(node.map((name) => [name, "readonly"])) } },
];
