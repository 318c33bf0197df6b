# Settings that differ from the defaults. /usr/share/doc/sluice/docs/configuration.md lists all settings.
#
# Check changes with `sluice check-config --config /etc/sluice/sluice.yml`, and apply them with
# `systemctl restart sluice`. You can put passwords in /etc/default/sluice, as environment
# variables.

storage:
  embedded:
    path: /var/lib/sluice
