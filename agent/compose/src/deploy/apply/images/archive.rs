//! Writes the archive from which another host builds an image.

use std::{fs, io, path::Path};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::deploy::{
    facts::recipes::{Recipe, Secret},
    observe::recipes::context::Filter,
};

type Archive<'a> = tar::Builder<&'a mut dyn io::Write>;

/// Writes the input of a `BuildArchive` request. `document` has the recipe's archived definitions.
pub(super) fn write(
    recipe: &Recipe,
    mut document: Value,
    output: &mut dyn io::Write,
) -> anyhow::Result<()> {
    let mut archive = Archive::new(output);
    archive.follow_symlinks(false);
    archive.sparse(false);

    for file in &recipe.outside_files {
        append(&mut archive, &file.name, &read(&file.path)?)?;
    }
    for (key, secret) in &recipe.secrets {
        let name = format!("secret-{key}");
        match secret {
            Secret::File(file) => append(&mut archive, &name, &read(file)?)?,
            Secret::Value(value) => append(&mut archive, &name, value.as_bytes())?,
        }
        document["secrets"][key] = json!({"file": name});
    }

    let mut text = document.to_string();
    for context in &recipe.contexts {
        // BuildKit remembers a context by its name, and reuses a file with the same size and
        // time. The archive has only whole seconds, so other sources need another name.
        let unique = format!("{}-{:.12}", context.name, recipe.identity.sources);
        text = text.replace(&format!("\"{}\"", context.name), &format!("\"./{unique}\""));

        for path in &Filter::open(context)?.list_archive(context)? {
            let source = context.root.join(path);
            archive
                .append_path_with_name(&source, Path::new(&unique).join(path))
                .with_context(|| format!("cannot read {}", source.display()))?;
        }
    }

    append(&mut archive, "compose.json", text.as_bytes())?;
    Ok(archive.finish()?)
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

fn append(archive: &mut Archive<'_>, name: &str, content: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o600);
    archive.append_data(&mut header, name, content)
}
