package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// postgresServer is one that this process has started, in a temporary folder.
type postgresServer struct {
	cmd     *exec.Cmd
	folder  string
	port    int
	release func() // takes back that it dies with this process
	admin   *pgx.Conn
}

// postgresSettings give it the memory that mongod has, and leave it as durable as it is by default.
var postgresSettings = []string{
	"fsync=on", "synchronous_commit=on", "shared_buffers=1GB", "max_wal_size=4GB", "max_connections=200",
}

func startPostgres(ctx context.Context) (*postgresServer, error) {
	binaries, err := findPostgres(ctx)
	if err != nil {
		return nil, err
	}
	owner, err := unprivileged()
	if err != nil {
		return nil, err
	}
	p := &postgresServer{port: 20000 + rand.IntN(12000), release: func() {}}
	if p.folder, err = os.MkdirTemp("", "mongostore-postgres-"); err != nil {
		return nil, err
	}
	if err := p.start(ctx, binaries, owner); err != nil {
		p.stop()
		return nil, fmt.Errorf("start PostgreSQL: %w", err)
	}
	return p, nil
}

// unprivileged is whom the server runs as: it refuses to run as root.
func unprivileged() (*syscall.Credential, error) {
	if os.Getuid() != 0 {
		return nil, nil
	}
	nobody, err := user.Lookup("nobody")
	if err != nil {
		return nil, err
	}
	uid, _ := strconv.ParseUint(nobody.Uid, 10, 32)
	gid, _ := strconv.ParseUint(nobody.Gid, 10, 32)
	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, nil
}

func (p *postgresServer) start(ctx context.Context, binaries string, owner *syscall.Credential) error {
	if owner != nil {
		if err := os.Chown(p.folder, int(owner.Uid), int(owner.Gid)); err != nil {
			return err
		}
	}
	data := filepath.Join(p.folder, "data")
	command := func(name string, args ...string) *exec.Cmd {
		cmd := exec.Command(filepath.Join(binaries, name), args...)
		cmd.Dir = p.folder
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: owner, Setsid: true} // a Ctrl-C is for this process, which stops it
		return cmd
	}
	out, err := command("initdb", "-D", data, "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-instructions").CombinedOutput()
	if err != nil {
		return fmt.Errorf("initdb: %w: %s", err, lastLine(out))
	}
	args := []string{"-D", data, "-k", p.folder, "-h", "127.0.0.1", "-p", strconv.Itoa(p.port)}
	for _, setting := range postgresSettings {
		args = append(args, "-c", setting)
	}
	log, err := os.Create(filepath.Join(p.folder, "log"))
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }() // the server has its own
	p.cmd = command("postgres", args...)
	p.cmd.Stdout, p.cmd.Stderr = log, log
	if err := p.cmd.Start(); err != nil {
		return err
	}
	p.release, err = mongod.OnDeath("/bin/sh", "-c", `kill -QUIT "$1"; sleep 1; rm -rf "$2"`, "sh", strconv.Itoa(p.cmd.Process.Pid), p.folder)
	if err != nil {
		return err
	}
	return p.connect(ctx)
}

// connect waits until the server answers.
func (p *postgresServer) connect(ctx context.Context) (err error) {
	for range 300 {
		if p.admin, err = pgx.Connect(ctx, p.uri("postgres")); err == nil {
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
	log, _ := os.ReadFile(filepath.Join(p.folder, "log"))
	return fmt.Errorf("%w: %s", err, lastLine(log))
}

func lastLine(text []byte) string {
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	return lines[len(lines)-1]
}

func (p *postgresServer) uri(database string) string {
	return fmt.Sprintf("postgres://postgres@127.0.0.1:%d/%s?sslmode=disable", p.port, database)
}

// stop ends the server and removes its folder.
func (p *postgresServer) stop() {
	if p.admin != nil {
		_ = p.admin.Close(context.Background())
	}
	if p.cmd != nil && p.cmd.Process != nil {
		_ = p.cmd.Process.Signal(syscall.SIGINT) // ends connections, and then in order
		_ = p.cmd.Wait()
	}
	p.release()
	if err := os.RemoveAll(p.folder); err != nil {
		fmt.Fprintln(os.Stderr, "bench/peers:", err)
	}
}

func (p *postgresServer) fresh(ctx context.Context, database string) (string, error) {
	for _, command := range []string{"DROP DATABASE IF EXISTS " + database + " WITH (FORCE)", "CREATE DATABASE " + database, "CHECKPOINT"} {
		if _, err := p.admin.Exec(ctx, command); err != nil {
			return "", err
		}
	}
	return p.uri(database) + "&pool_max_conns=" + strconv.Itoa(writers), nil
}

func (p *postgresServer) usage(ctx context.Context) (u usage, err error) {
	if err := p.admin.QueryRow(ctx, "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint").Scan(&u.logged); err != nil {
		return u, err
	}
	u.cpu, err = cpuOfFamily(p.cmd.Process.Pid)
	return u, err
}

func (p *postgresServer) version(ctx context.Context) (version string, err error) {
	err = p.admin.QueryRow(ctx, "SELECT current_setting('server_version')").Scan(&version)
	number, _, _ := strings.Cut(version, " ")
	return "PostgreSQL " + number, err
}

// cpuOfFamily adds what a process, its children, and those that have ended have used.
func cpuOfFamily(parent int) (time.Duration, error) {
	stats, err := filepath.Glob("/proc/[0-9]*/stat")
	if err != nil || len(stats) == 0 {
		return 0, errors.Join(errors.New("no /proc, which tells the processor time of PostgreSQL"), err)
	}
	var ticks int64
	for _, path := range stats {
		text, err := os.ReadFile(path)
		if err != nil {
			continue // it has ended meanwhile
		}
		pid := filepath.Base(filepath.Dir(path))
		_, rest, _ := strings.Cut(string(text), ") ") // the name before it is one word here
		fields := strings.Fields(rest)
		const ppid, utime, cutime, last = 1, 11, 13, 15
		if len(fields) < last || pid != strconv.Itoa(parent) && fields[ppid] != strconv.Itoa(parent) {
			continue
		}
		end := cutime
		if pid == strconv.Itoa(parent) {
			end = last // its own, and that of ended children
		}
		for _, field := range fields[utime:end] {
			n, _ := strconv.ParseInt(field, 10, 64)
			ticks += n
		}
	}
	const perSecond = 100 // of all systems with /proc
	return time.Duration(ticks) * time.Second / perSecond, nil
}
