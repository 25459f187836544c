"""Types the page "Plone on one Docker host" on a private Docker daemon, as a Swarm of one machine."""
