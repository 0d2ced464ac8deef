//! The files of the web UI, embedded in the binary.

use std::sync::LazyLock;

use include_dir::{Dir, include_dir};

/// A file and its path below `/ui/<version>/`.
pub(super) struct Asset {
    pub(super) path: &'static str,
    pub(super) content: &'static [u8],
}

static FOLDER: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/src/ui/assets");

/// All files except the page itself.
pub(super) static ASSETS: LazyLock<Vec<Asset>> = LazyLock::new(|| {
    let (mut assets, mut folders) = (Vec::new(), vec![&FOLDER]);
    while let Some(folder) = folders.pop() {
        folders.extend(folder.dirs());
        let files = folder
            .files()
            .filter_map(|file| Some(Asset { path: file.path().to_str()?, content: file.contents() }));
        assets.extend(files.filter(|asset| asset.path != "index.html"));
    }
    assets
});
