//! The commands of README.md and docs/, run as they stand there: what is in blocks of the language `sh`.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Docker, Engine as _, IMAGE, Lab, Note, eventually};

/// How long somebody would try a command again, because another host has not heard of something yet.
const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn each_block_of_the_documentation_says_what_it_is() -> anyhow::Result<()> {
    for page in pages()? {
        for block in Block::read(&page)? {
            let place = format!("{}:{}", page.display(), block.line);
            ensure!(!block.language.is_empty(), "{place} needs a language: sh, or text");
        }
    }
    Ok(())
}

#[test]
fn every_command_of_the_documentation_works() -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for page in pages()? {
        let mut blocks = Block::read(&page)?;
        blocks.retain(|block| {
            let is_run = !block.notes.iter().any(|note| matches!(note, Note::NotRun(_)));
            block.language == "sh" && is_run
        });
        if let Err(error) = run(&blocks) {
            failures.push(format!("{}:{error:#}", page.display()));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Runs the blocks of one page, in their order, on a cluster of three hosts.
fn run(blocks: &[Block]) -> anyhow::Result<()> {
    if blocks.is_empty() {
        return Ok(());
    }
    let lab = Lab::cluster(3)?;
    let dir = lab.dir().join("work");
    fs::create_dir(&dir)?;
    fs::write(dir.join("health"), "ok\n")?;
    let with_docker = blocks.iter().any(|block| block.text.contains("docker "));
    let _dockers: Vec<Docker> = (1..=2)
        .filter(|_| with_docker)
        .map(|index| docker(&lab, index))
        .collect::<Result<_, _>>()?;
    for block in blocks {
        run_block(&lab, &dir, block).with_context(|| format!("{}", block.line))?;
    }
    lab.finish();
    Ok(())
}

fn run_block(lab: &Lab, dir: &Path, block: &Block) -> anyhow::Result<()> {
    let sh = |host: u8, command: &str| {
        let script = format!("cd {}\n{command}", dir.display());
        eventually(PATIENCE, command, || lab.host(host).sh(&script))
    };
    // Programs that are the reader's own.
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
    for (host, mut command) in block.commands() {
        for note in &block.notes {
            if let Note::Where(word, script) = note
                && command.contains(word)
            {
                command = command.replace(word, &sh(1, script)?);
            }
        }
        sh(host, &command)?;
    }
    Ok(())
}

/// A daemon that has what the pages call `nginx` and `alpine`: a lab has no registry.
fn docker(lab: &Lab, index: u8) -> anyhow::Result<Docker> {
    let docker = Docker::start(lab, index)?;
    let page = "echo it works >/index.html";
    docker.run_args(&["run", "--name", "page", "--network", "none", IMAGE, "sh", "-c", page])?;
    // It ends when it is told to, as nginx does.
    let server = r#"CMD ["sh", "-c", "trap exit TERM; httpd -f & wait"]"#;
    docker.run_args(&["commit", "--change", server, "page", "nginx"])?;
    docker.run("rm page")?;
    docker.run(&format!("tag {IMAGE} alpine"))?;
    // The daemon's own client, where there are several.
    let client = Path::new("/usr/bin/docker");
    if client.exists() {
        std::os::unix::fs::symlink(client, docker.host().dir().join("bin/docker"))?;
    }
    Ok(docker)
}

fn pages() -> anyhow::Result<Vec<PathBuf>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?;
    let files = fs::read_dir(root.join("docs"))?.map(|entry| Ok(entry?.path()));
    let mut pages = files.collect::<anyhow::Result<Vec<_>>>()?;
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.push(root.join("README.md"));
    pages.sort();
    Ok(pages)
}
