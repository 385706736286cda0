x-zookeeper: &zookeeper
  image: programs
  restart: unless-stopped
  command:
    - sh
    - -ec
    - |
      echo $$ZOO_MY_ID > /data/myid
      exec java -Xmx64m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp /usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar \
        org.apache.zookeeper.server.quorum.QuorumPeerMain /zoo.cfg
  configs: [zoo.cfg]
  healthcheck: { test: "echo ruok | busybox nc -w 5 127.0.0.1 2181 | grep imok", interval: 5s, timeout: 10s, retries: 30 }

services:
  zoo1: { <<: *zookeeper, environment: { ZOO_MY_ID: 1, REVISION: $REVISION }, volumes: ["zoo1:/data"] }
  zoo2: { <<: *zookeeper, environment: { ZOO_MY_ID: 2, REVISION: $REVISION }, volumes: ["zoo2:/data"] }
  zoo3: { <<: *zookeeper, environment: { ZOO_MY_ID: 3, REVISION: $REVISION }, volumes: ["zoo3:/data"] }

volumes: { zoo1: {}, zoo2: {}, zoo3: {} }

configs:
  zoo.cfg:
    content: |
      tickTime=2000
      initLimit=10
      syncLimit=5
      dataDir=/data
      clientPort=2181
      admin.enableServer=false
      4lw.commands.whitelist=ruok,srvr
      server.1=zoo1:2888:3888
      server.2=zoo2:2888:3888
      server.3=zoo3:2888:3888
