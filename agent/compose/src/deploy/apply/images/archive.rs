//! Writes the archive from which a host builds an image.

use std::{io, path::Path};

use anyhow::Context as _;

use crate::deploy::facts::recipes::Recipe;

/// Writes the input of a `BuildArchive` request.
pub(crate) fn write_archive(recipe: &Recipe, output: &mut dyn io::Write) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(output);
    archive.follow_symlinks(false);
    archive.sparse(false);
    let mut document = recipe.document.to_string();

    for (name, context) in &recipe.contexts {
        // BuildKit remembers a context by its name, and reuses a file with the same size and
        // time. The archive has only whole seconds, so other sources need another name.
        let unique = format!("{name}-{:.12}", recipe.identity.sources);
        document = document.replace(&format!("\"{name}\""), &format!("\"./{unique}\""));

        for path in &context.paths {
            archive
                .append_path_with_name(context.root.join(path), Path::new(&unique).join(path))
                .with_context(|| format!("cannot read {}", context.root.join(path).display()))?;
        }
    }

    // The Compose file comes last, so an incomplete archive builds nothing.
    let files = recipe.files.iter().map(|(name, content)| (name.as_str(), content.as_slice()));
    for (name, content) in files.chain([("compose.json", document.as_bytes())]) {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, name, content)?;
    }
    Ok(archive.finish()?)
}
