// Keeps prompts such as `h1#` out of copied commands. The style sheet draws them instead, so neither
// the copy button nor a selection includes them.
for (const block of document.querySelectorAll("code.language-sh, code.language-console")) {
  // In a shell block, a bare `#` starts a comment.
  const pattern = block.matches(".language-console") ? /^(h\d+)?# / : /^h\d+# /;
  const lines = block.textContent.split(/^/m);
  block.replaceChildren();

  for (const line of lines) {
    const prompt = document.createElement("span");
    prompt.dataset.prompt = line.match(pattern)?.[0] ?? "";
    block.append(prompt, line.replace(pattern, ""));
  }
}
