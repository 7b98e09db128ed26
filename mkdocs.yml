# The manual as a site: `make docs`.
site_name: Azimuth
site_description: A Redis-compatible database that does not lose an acknowledged write.
strict: true
use_directory_urls: false # so that site/index.html can also be opened as a file
theme:
  name: readthedocs
  highlightjs: false # it would be loaded from a CDN
extra_css: [site.css]
hooks: [docs/site_hooks.py]
exclude_docs: |
  /*.py
  __pycache__/
not_in_nav: |
  /internals/decisions/0*
  /source/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Index: README.md
  - Get started: [install.md, tutorial.md, guarantees.md, glossary.md]
  - Use:
      - use/connect.md
      - use/failovers.md
      - use/errors.md
      - use/plain.md
      - use/router.md
      - use/modules.md
      - use/search.md
      - use/changes.md
      - use/scenarios.md
      - use/testing-your-app.md
      - use/property-tests.md
      - use/service.md
      - use/console.md
      - use/memorydb.md
  - Operate:
      - operate/production.md
      - operate/troubleshooting.md
      - operate/lifecycle.md
      - operate/settings.md
      - operate/scaling.md
      - operate/hosts.md
      - operate/kubernetes.md
      - operate/regions.md
      - operate/upgrade.md
      - operate/sizing.md
      - operate/memory.md
      - operate/recovery.md
      - operate/gray-failures.md
      - operate/point-in-time.md
      - operate/undo.md
      - operate/lost-shard.md
      - operate/followers.md
      - operate/migrate.md
      - operate/snapshots.md
      - operate/consistency.md
      - operate/access.md
      - operate/security.md
      - operate/metrics.md
      - operate/top.md
      - operate/logs.md
  - Reference:
      - reference/cli.md
      - reference/configuration.md
      - reference/scenario-files.md
      - reference/scenario-runs.md
      - reference/program-tests.md
      - reference/property-tests.md
      - reference/limits.md
      - reference/rewritten-commands.md
      - reference/module-limits.md
      - reference/commands.md
      - reference/differences.md
      - reference/errors.md
      - reference/clients.md
      - reference/exactly-once.md
      - reference/messages.md
      - reference/router.md
      - reference/modules.md
      - reference/service-api.md
      - reference/slot-moves.md
      - reference/upgrade.md
      - reference/resources.md
      - reference/snapshots.md
      - reference/recovery.md
      - reference/logs.md
      - reference/hosts.md
      - reference/kubernetes.md
      - reference/log-compaction.md
      - reference/log-archive.md
      - reference/followers.md
      - reference/metrics.md
      - reference/security.md
      - reference/regions.md
      - reference/migration.md
      - reference/protocol.md
      - reference/performance.md
  - Internals:
      - internals/architecture.md
      - internals/write-path.md
      - internals/operation-path.md
      - internals/changes.md
      - internals/native-path.md
      - internals/settlement.md
      - internals/logins.md
      - internals/zone-reads.md
      - internals/simulator.md
      - internals/coverage.md
      - internals/async.md
      - internals/testing.md
      - internals/decisions/README.md
  - Project:
      - source/CHANGELOG.md
      - source/CONTRIBUTING.md
