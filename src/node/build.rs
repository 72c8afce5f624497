//! Compiles the node's `.proto` files without `protoc`, and embeds the built console and demo page.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use prost::Message as _;

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn main() -> Outcome {
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    println!("cargo::rerun-if-changed=../rooms/proto");
    for file in ["mesh.proto", "admin.proto"] {
        let path = PathBuf::from("proto").join(file);
        println!("cargo::rerun-if-changed={}", path.display());
        if path.exists() {
            let descriptors = protox::compile([&path], ["proto", "../rooms/proto"])?;
            let stored = out.join(file).with_extension("bin");
            std::fs::write(stored, descriptors.encode_to_vec())?;
            tonic_prost_build::configure()
                .bytes(".")
                .extern_path(".flotilla.link.v1", "::flotilla_rooms::link::proto")
                .compile_fds(descriptors)?;
        }
    }
    embed_page(&out)
}

/// Builds the console in `out`, because Cargo's copy of the sources must stay as it is. Returns its `dist`.
fn build_page(node: &Path, out: &Path) -> Result<PathBuf, Box<dyn std::error::Error>> {
    let console = out.join("console");
    let _ = std::fs::remove_dir_all(&console);
    let mut sources = vec![node.join("proto/admin.proto")];
    for entry in std::fs::read_dir(node.with_file_name("console"))? {
        match entry?.path() {
            path if path.ends_with("src") => collect(&path, &mut sources)?,
            path => sources.extend(path.is_file().then_some(path)),
        }
    }
    for source in sources {
        println!("cargo::rerun-if-changed={}", source.display());
        let copy =
            out.join(source.strip_prefix(node.parent().ok_or("the crate has no parent folder")?)?);
        std::fs::create_dir_all(copy.parent().ok_or("a file has no folder")?)?;
        std::fs::copy(source, copy)?;
    }
    let steps: [&[&str]; 3] = [
        &["node", "--version"],
        &["npm", "ci", "--include=dev"],
        &["npm", "run", "build"],
    ];
    for step in steps {
        let output = Command::new(step[0])
            .args(&step[1..])
            .current_dir(&console)
            .output();
        let failure = match output {
            Ok(output) if output.status.success() => continue,
            Ok(output) => format!(
                "`{}` has failed: {}",
                step.join(" "),
                String::from_utf8_lossy(&output.stderr)
            ),
            Err(error) => format!("`{}` cannot be started: {error}", step[0]),
        };
        // Cargo hides the warnings of what it installs, and a program without its console must not pass for whole.
        println!("cargo::error=Flotilla's console needs Node.js 26 or later, with npm.");
        failure
            .lines()
            .for_each(|line| println!("cargo::error={line}"));
        return Err("the console is not built".into());
    }
    std::fs::remove_dir_all(console.join("node_modules"))?;
    Ok(console.join("dist"))
}

/// Writes a table of the files in `src/console/dist`. If `make page` has not built them, a program for users builds
/// its own, and any other gets an empty table.
fn embed_page(out: &Path) -> Outcome {
    let node = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    let mut dist = node.join("../console/dist");
    // Cargo marks its own checkouts with this file.
    let is_for_users =
        std::env::var("PROFILE")? == "release" || node.join("../../.cargo-ok").exists();
    if is_for_users && !dist.join("console.html").exists() {
        dist = build_page(&node, out)?;
    } else {
        watch(&dist);
    }
    let mut files = Vec::new();
    if dist.is_dir() {
        collect(&dist, &mut files)?;
    }
    files.sort();
    let mut table = String::from("pub(super) static FILES: &[(&str, &[u8])] = &[\n");
    for file in files {
        let name = file
            .strip_prefix(&dist)?
            .to_string_lossy()
            .replace('\\', "/");
        writeln!(
            table,
            "    ({name:?}, include_bytes!({:?})),",
            file.display().to_string()
        )?;
    }
    table.push_str("];\n");
    std::fs::write(out.join("page.rs"), table)?;
    Ok(())
}

fn watch(dist: &Path) {
    // Cargo reruns this script if a watched path is missing or recently modified. So create `dist`
    // with an old modification time. A failure only causes extra reruns.
    if std::fs::create_dir(dist).is_ok() {
        let _ =
            std::fs::File::open(dist).and_then(|folder| folder.set_modified(std::time::UNIX_EPOCH));
    }
    println!("cargo::rerun-if-changed={}", dist.display());
}

fn collect(folder: &Path, files: &mut Vec<PathBuf>) -> Outcome {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}
