# Merged into each project.
services:
  client:
    image: programs
    init: true
    restart: unless-stopped
    command: [sleep, infinity]
    working_dir: /project
    volumes: [".:/project:ro"]
