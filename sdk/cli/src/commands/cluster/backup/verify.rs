//! `felix cluster backup --verify`: reads everything that the newest backup refers to.

use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{Format, print_line};
use indicatif::ProgressBar;

use super::format::{SavedCache, SavedStream};
use super::repository::Repository;
use super::workers::{Tenants, in_parallel};
use crate::commands::Context;
use crate::commands::stream::backup::Backups;
use crate::commands::stream::verify;

pub fn run(context: &Context, repository: &Repository<'_>) -> Outcome {
    let absent = Failure::new(
        Kind::NotFound,
        format!("the store `{}` has no backup of this cluster", repository.store),
    );
    let snapshot = repository.snapshot(&repository.list_snapshots()?.pop().ok_or(absent)?)?;
    let (contents, tenants) = (repository.contents(&snapshot)?, Tenants::new(&context.settings, repository));
    let stream = |SavedStream { backup, .. }: &SavedStream| {
        let (definition, name) = (&backup.stream, &backup.name);
        let api = Api::of(&tenants.enter(&definition.tenant_id, &definition.namespace)?)?;
        let backups = Backups::new(
            &api,
            [&definition.tenant_id, &definition.namespace, &definition.stream],
            Some(repository.store),
        )?;
        match verify::scan(&backups, backup, false, repository.patience)?.len() {
            0 => Ok(()),
            count => Err(Failure::other(format!(
                "{count} damaged range(s); run `felix stream backup {} --store {} --name {name} --repair`",
                definition.stream, repository.store
            ))),
        }
    };
    let cache = |(path, saved): &(&String, &SavedCache), _: &ProgressBar| {
        let failure = saved.pieces.iter().find_map(|piece| repository.load(piece).err())?;
        Some(format!("cache {path}: {failure}; --full writes it again"))
    };
    let streams = contents
        .streams
        .iter()
        .filter_map(|(path, saved)| Some(format!("stream {path}: {}", stream(saved).err()?)));
    let caches = in_parallel(&Vec::from_iter(&contents.caches), "", cache).into_iter().flatten();
    match Vec::from_iter(streams.chain(caches)).join("; ") {
        damage if !damage.is_empty() => Err(Failure::new(Kind::Conflict, damage)),
        _ if context.format == Format::Json => Format::Json.one(&snapshot.summary()),
        _ => print_line(&format!("backup {} is intact", snapshot.name())),
    }
}
