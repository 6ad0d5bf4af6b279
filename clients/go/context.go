package dray

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/BurntSushi/toml"
)

// ServerName is the name in every scheduler's certificate, whatever its address.
const ServerName = "scheduler.dray.internal"

var contextNamePattern = regexp.MustCompile(`^[A-Za-z0-9:][A-Za-z0-9._:@-]{0,127}$`)

// Config holds the addresses of a cluster's managers and the credentials for them.
type Config struct {
	Hosts []string
	TLS   *tls.Config
}

// LoadContext reads a context that `dray login` has saved. An empty name means $DRAY_CONTEXT, or
// else the current context.
func LoadContext(name string) (Config, error) {
	home := cmp.Or(os.Getenv("HOME"), "/")
	root := filepath.Join(cmp.Or(os.Getenv("XDG_CONFIG_HOME"), filepath.Join(home, ".config")), "dray")
	if name == "" {
		var err error
		if name, err = readCurrentName(root); err != nil {
			return Config{}, err
		}
	}
	directory := filepath.Join(root, "contexts", name)
	if _, err := os.Stat(directory); !contextNamePattern.MatchString(name) || errors.Is(err, fs.ErrNotExist) {
		return Config{}, fmt.Errorf("there is no context %q; `dray context ls` lists them", name)
	}
	config, err := readContext(directory)
	if err != nil {
		return Config{}, fmt.Errorf("context %s: %w", name, err)
	}
	return config, nil
}

func readCurrentName(root string) (string, error) {
	// With one of these the command line would use another cluster or user than the context's.
	// An empty one counts: CI systems expand a missing secret to nothing.
	for _, variable := range []string{"DRAY_HOST", "DRAY_TLS_CERT", "DRAY_DEPLOY_KEY"} {
		if _, isSet := os.LookupEnv(variable); isSet {
			return "", fmt.Errorf("%s is set, but this client only reads contexts; unset it", variable)
		}
	}
	if name, isSet := os.LookupEnv("DRAY_CONTEXT"); isSet {
		if name == "" {
			return "", errors.New("DRAY_CONTEXT is set, but empty; give it a value, or unset it")
		}
		return name, nil
	}
	content, err := os.ReadFile(filepath.Join(root, "context"))
	if errors.Is(err, fs.ErrNotExist) {
		return "", errors.New("there is no current context; run `dray login`")
	}
	return strings.TrimSpace(string(content)), err
}

func readContext(directory string) (Config, error) {
	var saved struct{ Host []string }
	if _, err := toml.DecodeFile(filepath.Join(directory, "context.toml"), &saved); err != nil {
		return Config{}, err
	}
	pair, err := tls.LoadX509KeyPair(filepath.Join(directory, "cert.pem"), filepath.Join(directory, "key.pem"))
	if err != nil {
		return Config{}, err
	}
	if pair.Leaf != nil && time.Now().After(pair.Leaf.NotAfter) {
		return Config{}, errors.New("its certificate has expired; run `dray login`")
	}
	authorities, err := os.ReadFile(filepath.Join(directory, "ca.pem"))
	if err != nil {
		return Config{}, err
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(authorities) {
		return Config{}, errors.New("ca.pem has no certificate")
	}
	return Config{saved.Host, &tls.Config{
		ServerName:   ServerName,
		RootCAs:      pool,
		Certificates: []tls.Certificate{pair},
	}}, nil
}
