//! `warren cluster join`: adds a node to a cluster before its first start.

use warren_config::Config;
use warren_storage::open_directory;

use crate::formation::{NodeAddresses, SeedClient, join_before_start};
use crate::transport::LinkOptions;
use crate::transport::security::Security;

/// Joins a cluster before this node's first start. `seed` replaces the configured seeds. Returns a message
/// for the operator.
///
/// # Errors
/// The reason, as a message for the operator.
pub async fn join_cluster(mut config: Config, seed: Option<String>) -> Result<String, String> {
    let Some(mut cluster) = config.cluster.take() else {
        return Err("the configuration has no [cluster]; see config/warren.toml".to_owned());
    };
    cluster.seeds = seed.map_or(cluster.seeds, |seed| vec![seed]);
    let _directory = open_directory(&config.node.data_dir).map_err(|error| error.to_string())?;
    let addresses = NodeAddresses {
        peers: cluster.advertise(cluster.bind),
        clients: cluster.client_address(config.listener.bind, cluster.bind),
    };
    let security = Security::load(&cluster.security)?;
    let options = LinkOptions::new(security);
    let seeds = SeedClient::new(&options, &config.node.name);
    let joined = join_before_start(&config, &cluster, &addresses, &seeds).await?;
    Ok(format!("{} joined the cluster {}; start it with the same configuration", joined.name, joined.cluster))
}
