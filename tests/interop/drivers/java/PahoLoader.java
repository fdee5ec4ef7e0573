import java.io.IOException;
import java.io.InputStream;
import java.net.URI;

/**
 * Gives one client a private copy of Paho, as if it were a separate application.
 *
 * <p>Paho keeps its reconnect delay in a static field. If seven clients share the field, one failed attempt by each
 * raises the delay to 128 s.
 */
final class PahoLoader extends ClassLoader {
    static Client connect(String className, String id, URI server) throws ReflectiveOperationException {
        var constructor = new PahoLoader().loadClass(className).getDeclaredConstructor(String.class, URI.class);
        constructor.setAccessible(true);
        return (Client) constructor.newInstance(id, server);
    }

    @Override
    protected synchronized Class<?> loadClass(String name, boolean resolve) throws ClassNotFoundException {
        if (!name.startsWith("Paho") && !name.startsWith("org.eclipse.paho.")) {
            return super.loadClass(name, resolve);
        }
        Class<?> loaded = findLoadedClass(name);
        return loaded != null ? loaded : findClass(name);
    }

    @Override
    protected Class<?> findClass(String name) throws ClassNotFoundException {
        try (InputStream file = getResourceAsStream(name.replace('.', '/') + ".class")) {
            if (file == null) {
                throw new ClassNotFoundException(name);
            }
            byte[] bytes = file.readAllBytes();
            return defineClass(name, bytes, 0, bytes.length);
        } catch (IOException error) {
            throw new ClassNotFoundException(name, error);
        }
    }
}
