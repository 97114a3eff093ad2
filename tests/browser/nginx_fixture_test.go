package browser_test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The addresses in docs/proxy.md.
const (
	documentedFront   = "127.0.0.1:8000"
	documentedAgent   = "127.0.0.1:8080"
	documentedMonitor = "127.0.0.1:7070"
)

// nginxConfig writes only to the test's directory. Under root, "user" keeps the worker's access to it; otherwise nginx ignores "user".
// The last three settings are those of Debian's nginx.conf.
const nginxConfig = `daemon off; user root; pid nginx.pid; error_log stderr;
events {}
http {
	access_log off;
	client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; scgi_temp_path tmp; uwsgi_temp_path tmp;
	sendfile on; tcp_nopush on; gzip on;
	%s
}`

func findNginx(t *testing.T) string {
	path, err := exec.LookPath("nginx")
	if err != nil {
		require.NotEqual(t, "true", os.Getenv("CI"), "CI needs nginx on PATH")
		t.Skip("no nginx on PATH (.ci/run full browser unpacks Debian's)")
	}
	return path
}

func readDocumentedSite(t *testing.T) string {
	page, err := os.ReadFile("../../docs/proxy.md")
	require.NoError(t, err)
	blocks := regexp.MustCompile("(?s)```nginx\n(.*?)```").FindAllSubmatch(page, -1)
	require.Len(t, blocks, 1)
	return string(blocks[0][1])
}

// startNginx serves a site in which only the documented addresses are replaced, and returns its URL.
func startNginx(t *testing.T, site, agent, monitor string) string {
	t.Helper()
	listener, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	defer func() { _ = listener.Close() }()
	socket, err := listener.File()
	require.NoError(t, err)
	defer func() { _ = socket.Close() }()
	for _, address := range []string{documentedFront, documentedAgent, documentedMonitor} {
		require.Contains(t, site, address)
	}
	front, dir := listener.Addr().String(), t.TempDir()
	site = strings.NewReplacer(documentedFront, front, documentedAgent, agent, documentedMonitor, monitor).Replace(site)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "nginx.conf"), fmt.Appendf(nil, nginxConfig, site), 0o600))
	cmd := exec.CommandContext(t.Context(), findNginx(t), "-p", dir, "-c", "nginx.conf")
	// nginx inherits the socket, so no other process can take the port, and requests wait until it has started.
	cmd.Env, cmd.ExtraFiles, cmd.Stderr = append(os.Environ(), "NGINX=3;"), []*os.File{socket}, t.Output()
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) } // SIGKILL would leave the worker running
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
	return "http://" + front
}
