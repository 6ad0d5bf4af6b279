add_user mosquitto 1883 /mosquitto /mosquitto/{config,data,log}
touch /mosquitto/config/mosquitto.conf
