//! Runs the `sh` and `console` blocks of README.md and docs/ as written, and checks their output
//! and links.
//!
//! Set `WEFT_PAGES` to a list of paths, such as `docs/guides/dns.md`, to run only those pages.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Docker, Engine as _, IMAGE, Lab, Note, eventually};

/// Time for which a failing command is retried, because a change may not have reached its host yet.
const RETRY_TIMEOUT: Duration = Duration::from_mins(1);
/// A stub that points to the changelog. Released binaries print this path, so it must not change.
const OLD_RELEASES: &str = "docs/guides/upgrades-before-0.3.0.md";

#[test]
fn code_blocks_have_a_language() -> anyhow::Result<()> {
    for page in pages()? {
        for block in Block::read(&page)? {
            let place = format!("{}:{}", page.display(), block.line);
            ensure!(!block.language.is_empty(), "{place} needs a language, such as sh or text");
        }
    }
    Ok(())
}

#[test]
fn guides_show_output() -> anyhow::Result<()> {
    let mut guides = markdown_files(&root()?.join("docs/guides"))?;
    guides.retain(|page| !page.ends_with(OLD_RELEASES));
    ensure!(!guides.is_empty(), "found no guides");
    for page in guides {
        let mut notes = Block::read(&page)?.into_iter().flat_map(|block| block.notes);
        let has_output = notes.any(|note| matches!(note, Note::Output(_)));
        ensure!(has_output, "{} has no `text output` block", page.display());
    }
    Ok(())
}

#[test]
fn relative_links_resolve() -> anyhow::Result<()> {
    let mut pages = pages()?;
    pages.extend(markdown_files(&root()?.join("deploy"))?);
    pages.push(root()?.join("testbed/README.md"));
    let (mut checked, mut broken) = (0, Vec::new());
    for page in &pages {
        let text = prose(page)?;
        let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)?) {
                broken.push(format!("{}: {link}", page.display()));
            }
            checked += 1;
        }
    }
    ensure!(checked > 0, "found no links");
    ensure!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    Ok(())
}

#[test]
fn compose_tutorial_spreads_a_project_within_eight_commands() -> anyhow::Result<()> {
    let blocks = Block::read(&root()?.join("docs/guides/compose.md"))?;
    let scripts = blocks.iter().filter(|it| it.language == "sh");
    let commands: Vec<_> = scripts.flat_map(Block::commands).take(8).collect();
    let mut rest = commands.iter();
    for step in ["weft up", "--encrypted", "compose deploy --place", "weft status"] {
        ensure!(rest.any(|(_, it)| it.contains(step)), "`{step}` is missing in {commands:#?}");
    }
    Ok(())
}

/// The page needs no remedies, because every finding's message has one.
#[test]
fn findings_are_sorted_and_explained() -> anyhow::Result<()> {
    let text = fs::read_to_string(root()?.join("docs/reference/findings.md"))?;
    let mut last = "";
    for row in text.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<_> = row.trim_matches('|').split('|').map(str::trim).collect();
        let [id, "Error" | "Warning", meaning] = cells[..] else {
            anyhow::bail!("this row needs an ID, a severity and a meaning: {row}");
        };

        let id = id.trim_matches('`');
        ensure!(last < id, "{id} must precede {last}");
        ensure!(!meaning.is_empty(), "{id} has no meaning");
        last = id;
    }
    ensure!(!last.is_empty(), "found no findings");
    Ok(())
}

/// Each page needs its own lab, so several tests share the pages and run in parallel.
const PARTS: usize = 4;

#[test]
fn documented_commands_succeed_1() -> anyhow::Result<()> {
    run_part(0)
}

#[test]
fn documented_commands_succeed_2() -> anyhow::Result<()> {
    run_part(1)
}

#[test]
fn documented_commands_succeed_3() -> anyhow::Result<()> {
    run_part(2)
}

#[test]
fn documented_commands_succeed_4() -> anyhow::Result<()> {
    run_part(3)
}

fn run_part(part: usize) -> anyhow::Result<()> {
    let root = root()?;
    let pages = match env::var("WEFT_PAGES") {
        Ok(list) => list.split_whitespace().map(|page| root.join(page)).collect(),
        Err(_) => pages()?,
    };
    let mut failures = Vec::new();
    for page in pages.into_iter().skip(part).step_by(PARTS) {
        let mut blocks = Block::read(&page)?;
        blocks.retain(|block| {
            let is_run = !block.notes.iter().any(|note| matches!(note, Note::NotRun(_)));
            matches!(&*block.language, "sh" | "console") && is_run || file_name(block).is_some()
        });
        if let Err(error) = run(&blocks) {
            failures.push(format!("{}:{error:#}", page.display()));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Runs the blocks of one page in order, on a cluster of three hosts.
fn run(blocks: &[Block]) -> anyhow::Result<()> {
    if blocks.is_empty() {
        return Ok(());
    }
    let lab = Lab::cluster(3)?;
    let dir = lab.dir().join("work");
    fs::create_dir(&dir)?;
    fs::write(dir.join("health"), "ok\n")?;
    let has = |text| blocks.iter().any(|block| block.text.contains(text));
    let hosts = if has("h3# docker ") { 3 } else { 2 * u8::from(has("docker ")) };
    let _dockers: Vec<Docker> =
        (1..=hosts).map(|index| docker(&lab, index)).collect::<Result<_, _>>()?;
    for block in blocks {
        run_block(&lab, &dir, block).with_context(|| format!("{}", block.line))?;
    }
    lab.finish();
    Ok(())
}

fn run_block(lab: &Lab, dir: &Path, block: &Block) -> anyhow::Result<()> {
    if let Some(name) = file_name(block) {
        return Ok(fs::write(dir.join(name), &block.text)?);
    }
    let sh = |host: u8, command: &str| {
        let script = format!("cd {}\n{command}", dir.display());
        eventually(RETRY_TIMEOUT, command, || lab.host(host).sh(&script))
    };
    // Provide a stand-in for each `./program` that the reader would supply.
    for program in block.text.split_whitespace().filter_map(|word| word.strip_prefix("./")) {
        let path = dir.join(program);
        fs::write(&path, "#!/bin/sh\nexec busybox httpd -f -p 8080\n")?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    for note in &block.notes {
        if let Note::First(script) = note {
            sh(1, script)?;
        }
    }
    let (mut commands, mut printed) = (block.commands().into_iter().peekable(), String::new());
    while let Some((host, mut command)) = commands.next() {
        for note in &block.notes {
            if let Note::Where(word, script) = note
                && command.contains(word)
            {
                command = command.replace(word, &sh(1, script)?);
            }
        }
        // A run that fails for want of the network leaves its container, and cannot be repeated.
        if command.starts_with("docker run") {
            let mut words = command.split(' ').skip_while(|word| *word != "--network");
            if let Some(network) = words.nth(1) {
                sh(host, &format!("docker network inspect {network}"))?;
            }
        }
        let is_last = commands.peek().is_none();
        let status = block.notes.iter().find_map(|note| match note {
            Note::Exits(status) if is_last => Some(*status),
            _ => None,
        });
        let script = format!(
            "cd {}\nset +e\n(set -e\n{command}\n) 2>&1\ntest $? = {}",
            dir.display(),
            status.unwrap_or(0)
        );
        // A repeated command may fail only because it is repeated, which would hide a mismatch.
        let mut mismatch = Ok(());
        let output = eventually(RETRY_TIMEOUT, &command, || {
            let output = lab.host(host).sh(&script)?;
            if is_last {
                mismatch = block.check_output(&format!("{printed}{output}"));
            }
            ensure!(mismatch.is_ok(), "the output differs");
            Ok(output)
        });
        let output = mismatch.and(output)?;
        printed.extend([&output, "\n"]);
        #[expect(clippy::print_stdout, reason = "a transcript for authors, with --nocapture")]
        {
            println!("h{host}# {command}\n{output}");
        }
    }
    Ok(())
}

/// Returns the name under which the reader saves a block.
fn file_name(block: &Block) -> Option<&str> {
    block.notes.iter().find_map(|note| match note {
        Note::SaveAs(name) => Some(name.as_str()),
        _ => None,
    })
}

/// Starts Docker with stand-ins for the `nginx` and `alpine` images, because a lab has no registry.
fn docker(lab: &Lab, index: u8) -> anyhow::Result<Docker> {
    let docker = Docker::start(lab, index)?;
    let page = "echo it works >/index.html";
    docker.run_args(&["run", "--name", "page", "--network", "none", IMAGE, "sh", "-c", page])?;
    // Exit on SIGTERM, as nginx does.
    let server = r#"CMD ["sh", "-c", "trap exit TERM; httpd -f & wait"]"#;
    docker.run_args(&["commit", "--change", server, "page", "nginx"])?;
    docker.run("rm page")?;
    docker.run(&format!("tag {IMAGE} alpine"))?;
    let client = docker.host().dir().join("bin/docker");
    docker
        .host()
        .sh(&format!("cat >{0} <<'END'\n{CLIENT}\nEND\nchmod +x {0}", client.display()))?;
    Ok(docker)
}

/// Runs the client that matches the daemon. Debian 12 has Compose only as a separate program.
const CLIENT: &str = r#"#!/bin/sh
[ "$1" = compose ] && shift && exec docker-compose "$@"
PATH=/usr/bin:/usr/local/bin exec docker "$@""#;

/// Returns the text of a page without its code blocks.
fn prose(page: &Path) -> anyhow::Result<String> {
    let text = fs::read_to_string(page).with_context(|| page.display().to_string())?;
    Ok(text.split("```").step_by(2).collect())
}

/// Returns whether a page has a heading with the given anchor, by GitHub's rules.
fn has_anchor(page: &Path, anchor: &str) -> anyhow::Result<bool> {
    let text = prose(page)?.to_lowercase();
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    Ok(headings.any(|heading| {
        let title = heading.trim_start_matches('#').trim().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).eq(anchor.chars())
    }))
}

fn pages() -> anyhow::Result<Vec<PathBuf>> {
    let root = root()?;
    let mut pages = markdown_files(&root.join("docs"))?;
    pages.extend(["README.md", "CONTRIBUTING.md", "CHANGELOG.md"].map(|page| root.join(page)));
    pages.sort();
    Ok(pages)
}

fn markdown_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(markdown_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    Ok(found)
}

fn root() -> anyhow::Result<PathBuf> {
    Ok(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?)
}
