x-nginx: &nginx
  image: programs
  restart: unless-stopped
  command: nginx -g "daemon off; error_log stderr;"
  environment: { REVISION: $REVISION }
  healthcheck: { test: [CMD, curl, -fsS, "http://localhost/health"], interval: 3s, timeout: 10s, retries: 30 }

services:
  proxy:
    <<: *nginx
    configs: [{ source: proxy.conf, target: /etc/nginx/nginx.conf }]
    networks: [default, back]
  files:
    <<: *nginx
    configs: [{ source: files.conf, target: /etc/nginx/nginx.conf }]
    volumes: ["files:/data"]
    networks: [back]

volumes: { files: {} }

networks:
  back: { internal: true }

configs:
  proxy.conf:
    content: |
      events {}
      http {
        resolver 127.0.0.11 valid=5s;
        server {
          location = /health { return 200; }
          location / {
            set $$upstream http://files;
            proxy_pass $$upstream;
          }
        }
      }
  files.conf:
    content: |
      user root;
      events {}
      http {
        server {
          location = /health { return 200; }
          location / {
            root /data;
            dav_methods PUT;
            autoindex on;
            autoindex_format json;
          }
        }
      }
