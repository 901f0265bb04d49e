//! Drives Chromium on a lab host through the DevTools protocol.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, ChildStdout, Command, Stdio},
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{Host, eventually};

use super::TIMEOUT;

/// One tab of a headless browser. Every call fails once the page has thrown an exception.
pub(super) struct Browser {
    process: Child,
    messages: BufReader<ChildStdout>,
    last_id: u64,
    /// The ID of the tab's session, or null before the tab exists.
    session: Value,
    exceptions: Vec<String>,
}

impl Browser {
    pub(super) fn start(host: &Host) -> anyhow::Result<Self> {
        // The protocol uses descriptors 3 and 4. The timeout ends a read from a hung browser.
        let script = "exec timeout 600 chromium --headless --no-sandbox --disable-gpu \
            --disable-quic --no-first-run --disable-background-networking \
            --disable-component-update --disable-sync --remote-debugging-pipe \
            --user-data-dir=\"$0\" 3<&0 4>&1 </dev/null >/dev/null 2>&1";
        let mut process = Command::new(host.enter_script())
            .args(["sh", "-c", script])
            .arg(host.dir().join("browser"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let messages = BufReader::new(process.stdout.take().context("stdout is not a pipe")?);
        let mut browser =
            Self { process, messages, last_id: 0, session: Value::Null, exceptions: Vec::new() };
        let tab = browser.call("Target.createTarget", &json!({"url": "about:blank"}))?;
        let attach = json!({"targetId": tab["targetId"], "flatten": true});
        browser.session = browser.call("Target.attachToTarget", &attach)?["sessionId"].take();
        browser.call("Runtime.enable", &json!({}))?;
        browser.resize(1400, 900)?;
        Ok(browser)
    }

    pub(super) fn open(&mut self, url: &str) -> anyhow::Result<()> {
        self.call("Page.navigate", &json!({"url": url})).map(drop)
    }

    /// Runs `script` in every page that is opened from now on, before the page's own scripts.
    pub(super) fn run_at_each_load(&mut self, script: &str) -> anyhow::Result<()> {
        self.call("Page.enable", &json!({}))?;
        self.call("Page.addScriptToEvaluateOnNewDocument", &json!({"source": script})).map(drop)
    }

    /// Opens `url` as a link on the current page would.
    pub(super) fn follow(&mut self, url: &str) -> anyhow::Result<()> {
        self.evaluate(&format!("location.href = {}", json!(url))).map(drop)
    }

    /// Replaces the text in the search box.
    pub(super) fn search(&mut self, text: &str) -> anyhow::Result<()> {
        self.evaluate(
            "(document.querySelector('input').focus(), document.querySelector('input').select())",
        )?;
        self.press("Backspace", 8)?;
        self.call("Input.insertText", &json!({"text": text})).map(drop)
    }

    pub(super) fn resize(&mut self, width: u32, height: u32) -> anyhow::Result<()> {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", &size).map(drop)
    }

    /// Moves the focus to the first element that matches `selector` and starts with `text`, and
    /// presses Enter. Fails if the keyboard cannot reach the element.
    pub(super) fn activate(&mut self, selector: &str, text: &str) -> anyhow::Result<()> {
        let (selector, text) = (json!(selector), json!(text));
        self.wait_until(&format!(
            "[...document.querySelectorAll({selector})].some((it) =>
                it.textContent.startsWith({text}) && it.tabIndex >= 0
                && (it.focus(), document.activeElement === it))"
        ))?;
        self.press("Enter", 13)
    }

    /// Clicks the element that matches `selector` and has `text`, until that selects the text.
    pub(super) fn click_selects(&mut self, selector: &str, text: &str) -> anyhow::Result<()> {
        let (selector, text) = (json!(selector), json!(text));
        eventually(TIMEOUT, &format!("a click selects {text}"), || {
            let mut event = self.evaluate(&format!(
                "[...document.querySelectorAll({selector})]
                    .filter((it) => it.textContent === {text}).map((it) => it.getClientRects()[0])
                    .map((it) => ({{x: it.x + 9, y: it.y + 9, button: 'left', clickCount: 1}}))[0]"
            ))?;
            ensure!(event.is_object(), "{:?}", self.texts("body")?);
            for kind in ["mousePressed", "mouseReleased"] {
                event["type"] = json!(kind);
                self.call("Input.dispatchMouseEvent", &event)?;
            }
            let selected = self.evaluate("getSelection().toString()")?;
            ensure!(selected == text, "{selected}");
            Ok(())
        })
    }

    /// Presses the key with the given name and ASCII code.
    pub(super) fn press(&mut self, key: &str, code: u8) -> anyhow::Result<()> {
        ["keyDown", "keyUp"].into_iter().try_for_each(|kind| {
            let text = char::from(code);
            let event =
                json!({"type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text});
            self.call("Input.dispatchKeyEvent", &event).map(drop)
        })
    }

    /// Waits until a JavaScript expression is true.
    pub(super) fn wait_until(&mut self, condition: &str) -> anyhow::Result<()> {
        eventually(TIMEOUT, condition, || {
            ensure!(self.evaluate(condition)? == true, "{:?}", self.texts("body")?);
            Ok(())
        })
    }

    /// Waits until the first element that matches `selector` contains all of `words`.
    pub(super) fn shows(&mut self, selector: &str, words: &[&str]) -> anyhow::Result<()> {
        eventually(TIMEOUT, &format!("{selector} contains {words:?}"), || {
            let texts = self.texts(selector)?;
            let text = texts.first().context("no element matches")?;
            ensure!(words.iter().all(|word| text.contains(word)), "{text}");
            Ok(())
        })
    }

    /// Waits until the elements that match `selector` have exactly these texts, in any order.
    pub(super) fn lists(&mut self, selector: &str, expected: &[&str]) -> anyhow::Result<()> {
        let mut expected = expected.to_vec();
        expected.sort_unstable();
        eventually(TIMEOUT, &format!("{selector} lists {expected:#?}"), || {
            let mut texts = self.texts(selector)?;
            texts.sort_unstable();
            ensure!(texts == expected, "{texts:#?}");
            Ok(())
        })
    }

    /// Returns the cells below `headings` in each row of the table that has this `title`.
    pub(super) fn cells(
        &mut self,
        title: &str,
        headings: &[&str],
    ) -> anyhow::Result<Vec<Vec<String>>> {
        let all = self.texts(&format!("[aria-label={title}] th"))?;
        let cells = self.texts(&format!("[aria-label={title}] td"))?;

        let mut columns = Vec::new();
        for heading in headings {
            let column = all.iter().position(|text| text == heading);
            columns.push(column.with_context(|| format!("{title} has no {heading}: {all:?}"))?);
        }
        let rows = cells.chunks_exact(all.len());
        Ok(rows.map(|row| columns.iter().map(|column| row[*column].clone()).collect()).collect())
    }

    pub(super) fn texts(&mut self, selector: &str) -> anyhow::Result<Vec<String>> {
        let all = format!("[...document.querySelectorAll({})]", json!(selector));
        Ok(serde_json::from_value(self.evaluate(&format!("{all}.map((it) => it.textContent)"))?)?)
    }

    fn evaluate(&mut self, expression: &str) -> anyhow::Result<Value> {
        let request = json!({"expression": expression, "returnByValue": true});
        let mut response = self.call("Runtime.evaluate", &request)?;
        ensure!(response["exceptionDetails"].is_null(), "{expression}: {response}");
        Ok(response["result"]["value"].take())
    }

    fn call(&mut self, method: &str, params: &Value) -> anyhow::Result<Value> {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method, "params": params});
        if !self.session.is_null() {
            request["sessionId"] = self.session.clone();
        }
        let input = self.process.stdin.as_mut().context("stdin is not a pipe")?;
        input.write_all(format!("{request}\0").as_bytes())?;
        loop {
            let mut bytes = Vec::new();
            self.messages.read_until(0, &mut bytes)?;
            ensure!(bytes.pop() == Some(0), "Chromium has exited or is not installed");
            let mut message: Value = serde_json::from_slice(&bytes)?;
            if message["method"] == "Runtime.exceptionThrown" {
                self.exceptions.push(message["params"].to_string());
            } else if message["id"] == self.last_id {
                ensure!(self.exceptions.is_empty(), "the page threw {:?}", self.exceptions);
                ensure!(message["error"].is_null(), "{method} failed: {message}");
                return Ok(message["result"].take());
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // `wait` closes the pipe, and Chromium then exits.
        let _ = self.process.wait();
    }
}
